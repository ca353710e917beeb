"""Applies the options of a call and the defaults of its client, and remembers what the client has seen."""

import math
import os
import threading
import time
from typing import Any, NamedTuple, cast, get_args

from typing_extensions import Unpack

from . import _inputs, step
from ._confirmer import Confirmer
from ._contention import Contention
from ._inputs import Consistency, Durability, ReadPreference, Time, WriteOptions
from ._renewer import Renewer
from ._results import Outcome, Position, outcome_of, position_of
from ._transport.locator import Locator
from ._transport.router import Router
from ._transport.runtime import Runtime
from ._transport.wire import messages_of
from .errors import InvalidArgument, OutcomeUnknown, PositionAbandoned, Unavailable, WrongCluster
from .v1 import kv_pb2 as kv

GRACE_TIME = 3.0
"""The least time for one attempt at a lock, and how long an exception or `close` waits for releases."""
CLOSE_POLL = 0.005

_DURABILITIES = {
    "off": kv.DURABILITY_OFF,
    "local": kv.DURABILITY_LOCAL,
    "remote_write": kv.DURABILITY_REMOTE_WRITE,
    "on": kv.DURABILITY_ON,
    "remote_apply": kv.DURABILITY_REMOTE_APPLY,
}
_CONSISTENCIES = {
    "linearizable": kv.CONSISTENCY_LINEARIZABLE,
    "session": kv.CONSISTENCY_SESSION,
    "eventual": kv.CONSISTENCY_EVENTUAL,
}
_PREFERENCES = {name: name for name in get_args(ReadPreference)}


def new_request_id() -> bytes:
    """The time and 80 random bits. Servers store ascending ids faster than random ones."""
    return (time.time_ns() // 1_000_000).to_bytes(6, "big") + os.urandom(10)


def time_left(deadline: float) -> float:
    """The timeout for the next request of a call that has several."""
    left = deadline - time.monotonic()
    if left < 0.001:
        raise Unavailable("the call did not finish within its timeout; try again, or allow more time")
    return left


class Read(NamedTuple):
    options: kv.ReadOptions | None
    """None for a plain linearizable read."""
    timeout: float
    needs_primary: bool
    preference: str = "primary"


class Session:
    def __init__(
        self,
        runtime: Runtime,
        locator: Locator,
        router: Router,
        timeout: Time,
        durability: Durability | None,
        consistency: Consistency,
        read_preference: ReadPreference,
    ) -> None:
        _inputs.choice("durability", durability or "on", _DURABILITIES)
        _inputs.choice("consistency", consistency, _CONSISTENCIES)
        self.runtime = runtime
        self.locator = locator
        self.router = router
        self.renewer = Renewer(runtime, locator, router)
        self.contention = Contention()
        self.confirming: set[Confirmer] = set()
        self.revocations: set[object] = set()
        """What `close` waits for: each lease that a caller revokes, and the id of each one in the background."""
        self._timeout = _inputs.seconds("timeout", timeout)
        self._durability = durability
        self._consistency = consistency
        self._preference = _inputs.choice("read_preference", read_preference, _PREFERENCES)
        self._linearizable = Read(None, self._timeout, True)
        self._mutex = threading.RLock()
        self._seen = Position(0, 0)
        self._token = b""

    def timeout(self, given: Time | None = None) -> float:
        return self._timeout if given is None else _inputs.seconds("timeout", given)

    def deadline(self, latest: float = math.inf) -> float:
        return min(latest, time.monotonic() + self._timeout)

    async def close(self) -> None:
        deadline = self.deadline(time.monotonic() + GRACE_TIME)
        try:
            # A cancellation takes several turns of the loop to reach the tasks of a group.
            await self.runtime.sleep(CLOSE_POLL)
            while (self.revocations or self.confirming) and time.monotonic() < deadline:
                await self.runtime.sleep(CLOSE_POLL)
        finally:
            self.revocations.clear()
            await self.locator.close()

    async def settle_confirmations(self) -> None:
        """Lets the next call see what the consumers of this client have confirmed."""
        for confirmer in list(self.confirming):
            await confirmer.settle()

    def read_options(
        self,
        *,
        consistency: Consistency | None = None,
        token: bytes | None = None,
        max_staleness: Time | None = None,
        at: Position | None = None,
        read_preference: ReadPreference | None = None,
        timeout: Time | None = None,
    ) -> Read:
        preference = self._preference
        if read_preference is not None:
            preference = _inputs.choice("read_preference", read_preference, _PREFERENCES)

        if at is not None:
            if consistency or token or max_staleness:
                raise InvalidArgument("a read at a position has no consistency, token or max_staleness; omit them")
            options = kv.ReadOptions(consistency=kv.CONSISTENCY_AT, at=_inputs.position(at))
            return Read(options, self.timeout(timeout), False, preference)

        consistency = consistency or self._consistency
        if consistency == "linearizable" and token is None and max_staleness is None:
            return self._linearizable if timeout is None else Read(None, self.timeout(timeout), True)

        options = kv.ReadOptions(
            consistency=_inputs.choice("consistency", consistency, _CONSISTENCIES),
            token=self._token if token is None and consistency == "session" else token,
            max_staleness=_inputs.duration("max_staleness", max_staleness),
        )
        if consistency == "linearizable":
            return Read(options, self.timeout(timeout), True)
        return Read(options, self.timeout(timeout), False, preference)

    async def read(self, method: str, request: kv.GetRequest | kv.CountRequest | kv.TxnRequest, read: Read) -> Any:
        try:
            response = await self.router.call(method, request, read.timeout, read.needs_primary, read.preference)
        except (PositionAbandoned, WrongCluster):
            self.forget(request.options.token)
            raise
        if response.token != self._token:
            self.note(position_of(response.position if method == "Kv/Txn" else response.read_position), response.token)
        return response

    async def read_many(self, keys: list[bytes], read: Read) -> kv.TxnResponse:
        request = kv.TxnRequest(txn=_inputs.txn((), map(step.get, keys), ()), options=read.options)
        return cast(kv.TxnResponse, await self.read("Kv/Txn", request, read))

    async def write(
        self,
        method: str,
        request: Any,
        *,
        durability: Durability | None = None,
        request_id: bytes | None = None,
        timeout: Time | None = None,
    ) -> Outcome:
        if request_id is not None and (
            len(_inputs.typed("request_id", request_id, bytes)) != 16 or not any(request_id)
        ):
            raise InvalidArgument("a request id has 16 bytes that are not all zero; give uuid.uuid4().bytes")
        request.request_id = request_id or new_request_id()
        if level := durability or self._durability:
            request.durability = _inputs.choice("durability", level, _DURABILITIES)

        sent_at = time.time() if request_id else None
        return self.outcome(await self.router.write(method, request, self.timeout(timeout), sent_at))

    async def txn(self, txn: kv.Txn, **options: Unpack[WriteOptions]) -> Outcome:
        try:
            return await self.write("Kv/Txn", kv.TxnRequest(txn=txn), **options)
        except OutcomeUnknown as unknown:
            if _inputs.can_write(txn):
                raise
            raise unknown.__cause__ or unknown from None

    async def resolve(self, unknown: OutcomeUnknown, timeout: float) -> Outcome:
        request = messages_of(unknown.method)[0].FromString(unknown.request)
        return self.outcome(await self.router.write(unknown.method, request, timeout, unknown.sent_at))

    def outcome(self, response: Any) -> Outcome:
        outcome = outcome_of(response)
        self.note(outcome.position, outcome.token)
        return outcome

    def note(self, position: Position, token: bytes) -> None:
        with self._mutex:
            if token and position > self._seen:
                self._seen = position
                self._token = token

    def forget(self, token: bytes) -> None:
        """Begins a new session if `token`, whose position a failover or a move has lost, is that of the present one."""
        with self._mutex:
            if token == self._token:
                self._seen = Position(0, 0)
                self._token = b""

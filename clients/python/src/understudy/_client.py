"""The calls of a client. `_blocking` derives the blocking client from this one."""

import os
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar, cast

from typing_extensions import Self, Unpack

from . import _inputs, compare, step
from ._inputs import Consistency, Data, Durability, Range, ReadOptions, ReadPreference, Time, WriteOptions
from ._lease import Lease
from ._lock import Election, Leaders, Lock, read_leader
from ._results import Entry, Outcome, Position, Transacted, entry_of, position_of
from ._session import Session, new_request_id
from ._streams import Consumer, Scan, Watch
from ._transaction import Transaction, transact
from ._transport import isolation
from ._transport.forks import is_forked
from ._transport.locator import Locator
from ._transport.router import RESEND_TIME, Router
from ._transport.runtime import Runtime, Tasks
from ._transport.security import Account, Security, parse_endpoints
from .errors import NotPrimary, OutcomeUnknown, UsageError
from .v1 import cluster_pb2, slot_pb2, two_phase_pb2
from .v1 import kv_pb2 as kv

T = TypeVar("T")


class Client:
    """A client for one cluster, which all tasks of an event loop can share. It connects with its first call."""

    _runtime: type[Runtime] = Tasks

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        security: Security | None = None,
        timeout: Time = 30,
        durability: Durability | None = None,
        consistency: Consistency = "linearizable",
        read_preference: ReadPreference = "primary",
        discover: bool = True,
    ) -> None:
        """`endpoints` and `security` default to the variables of the command line.

        `timeout` is for a whole call, with its retries. `read_preference` chooses the nodes for reads that are not
        linearizable. Without `discover`, the client uses no other addresses than the endpoints.
        """
        addresses, is_https = parse_endpoints(endpoints)
        account = Account(_inputs.typed("security", security or Security.from_environment(), Security), is_https)
        runtime = self._runtime()
        locator = Locator(runtime, account, addresses, discover)
        is_from_shell = endpoints is None and not isolation.is_environment_replaced
        router = Router(runtime, locator, addresses if is_from_shell else [])
        self._session = Session(runtime, locator, router, timeout, durability, consistency, read_preference)

    async def close(self) -> None:
        """Ends all calls and streams. Leases and locks that are still held expire."""
        if not is_forked():
            await self._session.runtime.shield(self._session.close())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def status(self, *, timeout: Time | None = None) -> cluster_pb2.StatusResponse:
        """The state of the cluster, from the primary, or from any node while none is known."""
        request = cluster_pb2.StatusRequest()
        response = await self._session.router.call("Cluster/Status", request, self._session.timeout(timeout), False)
        return cast(cluster_pb2.StatusResponse, response)

    # Reads

    async def get(self, key: Data, **options: Unpack[ReadOptions]) -> bytes | None:
        """None if the key does not exist."""
        response = await self._get(key, options)
        return response.value if response.HasField("value") else None

    async def get_entry(self, key: Data, **options: Unpack[ReadOptions]) -> Entry | None:
        """The value with its version, lease and remaining time."""
        response = await self._get(key, options)
        return entry_of(_inputs.key(key), response) if response.HasField("value") else None

    async def get_many(self, keys: Iterable[Data], **options: Unpack[ReadOptions]) -> list[bytes | None]:
        """Reads up to 10,000 keys at one position, in one call. None stands for a key that does not exist."""
        wanted = _inputs.key_list(keys)
        read = self._session.read_options(**options)
        results = (await self._session.read_many(wanted, read)).results if wanted else ()
        return [result.get.entry.value if result.get.HasField("entry") else None for result in results]

    def _get(self, key: Data, options: ReadOptions) -> Awaitable[kv.GetResponse]:
        read = self._session.read_options(**options)
        return self._session.read("Kv/Get", kv.GetRequest(key=_inputs.key(key), options=read.options), read)

    async def scan(
        self,
        keys: Range,
        *,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        **options: Unpack[ReadOptions],
    ) -> Scan:
        """Iterates over the entries in the byte order of their keys."""
        read = self._session.read_options(**options)
        return await Scan._begin(
            self._session,
            _inputs.key_range(keys),
            read,
            limit=_inputs.limit(limit),
            reverse=reverse,
            keys_only=keys_only,
        )

    async def count(self, keys: Range, **options: Unpack[ReadOptions]) -> int:
        read = self._session.read_options(**options)
        request = kv.CountRequest(keys=_inputs.keys(_inputs.key_range(keys)), options=read.options)
        return int((await self._session.read("Kv/Count", request, read)).count)

    # Writes

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Time | None = None,
        lease: int | None = None,
        keep_expiry: bool = False,
        keep_value: bool = False,
        must_exist: bool = False,
        previous: bool = False,
        when: Iterable[kv.Compare] = (),
        **options: Unpack[WriteOptions],
    ) -> Outcome:
        """See `step.put`. The outcome is false, and nothing is written, if a condition in `when` does not hold."""
        put = step.put(
            key,
            value,
            ttl=ttl,
            lease=lease,
            keep_expiry=keep_expiry,
            keep_value=keep_value,
            must_exist=must_exist,
            previous=previous,
        )
        return await self._session.txn(_single(put, when), **options)

    async def delete(
        self, keys: Data | Range, *, when: Iterable[kv.Compare] = (), **options: Unpack[WriteOptions]
    ) -> int:
        """Deletes a key or a range in one commit, and returns the number of deleted keys."""
        outcome = await self._session.txn(_single(step.delete(keys), when), **options)
        return int(outcome.results[0]) if outcome else 0

    async def increment(
        self, key: Data, by: int = 1, *, ttl: Time | None = None, **options: Unpack[WriteOptions]
    ) -> int:
        """Returns the new value. A missing key counts as 0, and only such a key gets the `ttl`."""
        outcome = await self._session.txn(_single(step.increment(key, by, ttl=ttl), ()), **options)
        return int(outcome.results[0])

    async def txn(
        self,
        *,
        when: Iterable[kv.Compare] = (),
        then: Iterable[kv.Step] = (),
        otherwise: Iterable[kv.Step] = (),
        **options: Unpack[WriteOptions],
    ) -> Outcome:
        """Atomically runs `then` if all conditions hold, or else `otherwise`."""
        return await self._session.txn(_inputs.txn(when, then, otherwise), **options)

    async def transact(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        durability: Durability | None = None,
        timeout: Time | None = None,
        resolve_for: Time | None = None,
    ) -> T:
        """Runs `function` as a serializable transaction, and returns its result.

        After a conflict the function runs again, so it should have no other effects. If it raises, nothing is written.
        If the outcome of the commit is unknown at the timeout, the client goes on asking for `resolve_for`.
        """
        return (
            await self.transact_with(function, durability=durability, timeout=timeout, resolve_for=resolve_for)
        ).value

    async def transact_with(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        durability: Durability | None = None,
        timeout: Time | None = None,
        resolve_for: Time | None = None,
    ) -> Transacted[T]:
        """Like `transact`, but also returns the position and the token of the transaction."""
        extra = None if resolve_for is None else _inputs.seconds("resolve_for", resolve_for)
        return await transact(self._session, function, durability, self._session.timeout(timeout), extra)

    async def resolve(
        self, unknown: OutcomeUnknown, *, max_age: Time = RESEND_TIME, timeout: Time | None = None
    ) -> Outcome:
        """Sends a write again under its request id, so that it has taken effect once if this call returns.

        For `transact`, a false outcome means that nothing was written. Keep `max_age` at least five minutes below
        the cluster's `request_id_retention`.
        """
        age = time.time() - _inputs.typed("the error", unknown, OutcomeUnknown).sent_at
        if age > _inputs.seconds("max_age", max_age):
            raise UsageError(
                f"the request is {age:.0f} s old, so its id may be forgotten; read the keys, or raise max_age"
            )

        return await self._session.resolve(unknown, self._session.timeout(timeout))

    # Leases, locks and elections

    async def lease(self, ttl: Time) -> Lease:
        """Grants a lease, and keeps it alive until it is revoked. Choose a `ttl` well above the time of a failover."""
        return await Lease._grant(self._session, ttl, self._session.deadline())

    def lock(self, name: Data, *, ttl: Time = 15, blocking_timeout: Time | None = None) -> Lock:
        """A contender that has not acquired the lock yet. If a holder dies, the lock is released after `ttl`."""
        return Lock(self._session, name, ttl, blocking_timeout)

    def election(self, name: Data, value: Data, *, ttl: Time = 15, blocking_timeout: Time | None = None) -> Election:
        """A candidate, which leads while it holds the lock `name`."""
        return Election(self._session, name, ttl, blocking_timeout, value)

    async def leader(self, name: Data) -> bytes | None:
        """The value of the leader of an election; None if there is no candidate."""
        leader, _ = await read_leader(self._session, _inputs.key(name) + b"/", self._session.deadline())
        return None if leader is None else leader.value

    async def observe(self, name: Data) -> Leaders:
        """Iterates over what `leader` returns: now, and after each change."""
        return await Leaders(self._session, _inputs.key(name) + b"/")._open()

    # Watches and slots

    async def watch(
        self,
        keys: Data | Range,
        *more: Data | Range,
        after: Position | None = None,
        progress: bool = False,
        previous: bool = False,
    ) -> Watch:
        """Iterates over the commits after a position, by default over those after this call.

        With `progress`, a commit without changes comes about once a second. With `previous`, each change has the
        entry that it has replaced.
        """
        watched = [_inputs.keys(each) for each in (keys, *more)]
        deadline = self._session.deadline()
        if after is None:
            after = await self._present_position((keys.start or b"\0") if isinstance(keys, Range) else keys)
        return await Watch(self._session, watched, after, progress, previous)._open(deadline)

    async def _present_position(self, key: Data) -> Position:
        """Without it, a watch on a standby that lags would begin with changes that the caller has already seen."""
        session = self._session
        if not session.read_options().needs_primary:
            read = session.read_options(consistency="session")
            request = kv.CountRequest(keys=_inputs.keys(key), options=read.options)
            return position_of((await session.read("Kv/Count", request, read)).read_position)

        try:
            return (await self.txn(when=[compare.exists(key)])).position
        except NotPrimary as error:
            message = f'{error}; to watch a standby, give after, or give the client consistency="eventual"'
            raise NotPrimary(message, error.reason, error.metadata) from None

    async def create_slot(self, name: str, *keys: Data | Range, temporary: bool = False) -> Position:
        """Creates a logical slot, by default for all keys. It has the commits after the returned position."""
        request = slot_pb2.CreateSlotRequest(
            request_id=new_request_id(),
            name=_inputs.typed("name", name, str),
            kind=slot_pb2.SLOT_KIND_LOGICAL,
            keys=[_inputs.keys(each) for each in keys],
            temporary=temporary,
        )
        response = await self._session.router.write("Slots/CreateSlot", request, self._session.timeout())
        return position_of(response.position)

    async def drop_slot(self, name: str) -> None:
        request = slot_pb2.DropSlotRequest(request_id=new_request_id(), name=_inputs.typed("name", name, str))
        await self._session.router.write("Slots/DropSlot", request, self._session.timeout())

    async def list_slots(self) -> list[slot_pb2.Slot]:
        request = slot_pb2.ListSlotsRequest()
        await self._session.settle_confirmations()
        return list((await self._session.router.call("Slots/ListSlots", request, self._session.timeout())).slots)

    async def consume(self, name: str, *, after: Position | None = None) -> Consumer:
        """Becomes the consumer of a slot, by default from its confirmed position."""
        request = slot_pb2.ConsumeRequest(
            name=_inputs.typed("name", name, str),
            # If the server chose this text, a retry would find the slot in use by the attempt before.
            consumer=os.urandom(16).hex(),
            after=None if after is None else _inputs.position(after),
        )
        await self._session.settle_confirmations()
        return await Consumer(self._session, request)._open()

    # Two-phase commit

    async def prepare(
        self,
        global_id: str,
        *,
        when: Iterable[kv.Compare] = (),
        then: Iterable[kv.Step] = (),
        otherwise: Iterable[kv.Step] = (),
        **options: Unpack[WriteOptions],
    ) -> Outcome:
        """Like `txn`, but hides the writes and locks the keys. Nothing is prepared if the outcome is false."""
        txn = _inputs.txn(when, then, otherwise)
        request = two_phase_pb2.PrepareRequest(global_id=_inputs.typed("global_id", global_id, str), txn=txn)
        return await self._session.write("TwoPhase/Prepare", request, **options)

    async def commit_prepared(self, global_id: str, **options: Unpack[WriteOptions]) -> Outcome:
        request = two_phase_pb2.FinishPreparedRequest(global_id=_inputs.typed("global_id", global_id, str))
        return await self._session.write("TwoPhase/CommitPrepared", request, **options)

    async def rollback_prepared(self, global_id: str, **options: Unpack[WriteOptions]) -> Outcome:
        request = two_phase_pb2.FinishPreparedRequest(global_id=_inputs.typed("global_id", global_id, str))
        return await self._session.write("TwoPhase/RollbackPrepared", request, **options)

    async def list_prepared(self) -> list[two_phase_pb2.PreparedTransaction]:
        """The oldest comes first."""
        request = two_phase_pb2.ListPreparedRequest()
        response = await self._session.router.call("TwoPhase/ListPrepared", request, self._session.timeout())
        return list(response.transactions)


def _single(only: kv.Step, when: Iterable[kv.Compare]) -> kv.Txn:
    """One step alone is within the limits of a transaction."""
    return kv.Txn(then=[only]) if when == () else _inputs.txn(when, [only], ())

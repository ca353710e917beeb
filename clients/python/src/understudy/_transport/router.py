"""Repeats a call until it succeeds, is refused, or its time is over."""

import asyncio
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

from google.protobuf.message import Message

from ..errors import Error, NotReady, OutcomeUnknown, RequestIdReused, TooManyWatchers, Unavailable
from . import isolation, wire
from .connection import Connection, Headers
from .locator import ANSWER_TIME, Locator, Wait
from .node import Lane, Node
from .pipeline import FIELDS, Pipeline
from .runtime import Runtime, Tasks

T = TypeVar("T")
Send = Callable[[Node, float, Connection, Headers], Awaitable[T]]
"""One attempt at a node, with its deadline."""

RESEND_TIME = 300.0
"""No write is sent again later than this. Servers remember a request id for at least twice as long."""
MESSAGE_TIME = 1.3
"""A stream has a message about once a second."""
QUIET_TIME = 60
"""A quiet stream has a message this often. Thousands of messages in each second would keep Python from other work."""
OPENINGS_MAX = 100
"""Watches that open at once. After a failover, thousands would make each other overdue, and begin again."""
REPLICA_WAIT = 0.5
"""A read that waits for a position gives a preferred node this long."""
DRAINED_WAIT = 0.1
"""A stream has no backlog if a message takes this long."""
PAUSE_MIN = 0.005
SEARCH_PAUSE_MAX = 0.05
BUSY_PAUSE_MAX = 0.5
RETRY_TIME_MIN = 0.05
"""A retry with less time would turn a certain refusal into an unknown outcome."""
ANSWER_MARGIN = 0.25
"""A server stops waiting before the deadline, by a tenth of the timeout and at most this."""

_KEEP_ALIVES = {"Leases/KeepAlive", "Leases/KeepAliveMany"}
_URGENT = {*_KEEP_ALIVES, "Slots/AdvanceSlot"}
_IDEMPOTENT = {"Leases/Revoke", "Slots/AdvanceSlot"}
_log = logging.getLogger("understudy")


class _Attempt(NamedTuple):
    node: Node | None
    is_replica: bool = False
    """Only the first attempt follows a read preference."""
    time_max: float = math.inf
    error: Error | None = None
    """Set if it has already failed in the pipeline."""


class Stream:
    """One stream from one node."""

    def __init__(self, runtime: Runtime, locator: Locator, node: Node, connection: Connection, call: Any) -> None:
        self.is_quiet = False
        self._locator = locator
        self._node = node
        self._connection = connection
        self._call = call
        self._system_id = locator.system_id
        self._is_over = False
        self._finalizer = runtime.cancel_with(self, call)

    async def read(self, deadline: float) -> Any:
        """The next message; None at the end. Every exception ends the stream."""
        self._locator.check()
        wait = Wait(self._node, time.monotonic() + MESSAGE_TIME, deadline, self.cancel)
        wait.quiet_in = self._system_id if self.is_quiet else None
        try:
            self._locator.begin(wait)
            if self._is_over:
                raise wire.NoAnswer(f"the cluster of {self._node.address} has a successor")
            self._locator.look_for_move()

            drained_at = time.monotonic() + DRAINED_WAIT
            message = await self._connection.read(self._call)
            # The next cluster has no earlier changes, so the backlog of this one comes first.
            self._is_over = self._system_id != self._locator.system_id and time.monotonic() >= drained_at
            return message
        except BaseException:
            self.cancel()
            raise
        finally:
            self._locator.end(wait)

    def cancel(self) -> None:
        self._call.cancel()
        self._finalizer.detach()
        self._connection.streams.pop(id(self._call), None)


class Router:
    def __init__(self, runtime: Runtime, locator: Locator, shell_addresses: list[str]) -> None:
        """`shell_addresses` is empty if the application or a fixture has chosen the endpoints."""
        self._runtime = runtime
        self._locator = locator
        self._shell_addresses = shell_addresses
        self._pipelined = FIELDS if isinstance(runtime, Tasks) else {}
        self._pipelines: dict[str, Pipeline] = {}
        self._openings = asyncio.Semaphore(OPENINGS_MAX) if isinstance(runtime, Tasks) else nullcontext()

    async def call(
        self, method: str, request: Message, timeout: float, needs_primary: bool = True, preference: str = "primary"
    ) -> Any:
        """Sends a request that is harmless to repeat."""
        # The leases of other tests stay alive.
        if isolation.is_enforced and method not in _KEEP_ALIVES:
            isolation.check(self._shell_addresses)

        began = time.monotonic()
        first = await self._begin(method, request, began, timeout, needs_primary, preference)
        if not isinstance(first, _Attempt):
            return first

        payload = request.SerializeToString()

        def send(_: Node, deadline: float, via: Connection, headers: Headers) -> Awaitable[Any]:
            return via.call(method, payload, headers, deadline)

        return await self._retry(_lane_of(method), send, first, began, began + timeout, needs_primary)

    async def open(
        self,
        method: str,
        request: Message,
        deadline: float,
        needs_primary: bool,
        preference: str = "primary",
        may_be_quiet: bool = False,
    ) -> tuple[Stream | None, Any]:
        """Returns a stream and its first message. There is no stream if that message is the only one."""
        async with self._openings if may_be_quiet else nullcontext():
            return await self._open(method, request, deadline, needs_primary, preference, may_be_quiet)

    async def _open(
        self, method: str, request: Message, deadline: float, needs_primary: bool, preference: str, may_be_quiet: bool
    ) -> tuple[Stream | None, Any]:
        isolation.check(self._shell_addresses)
        began = time.monotonic()
        first = await self._begin(method, request, began, deadline - began, needs_primary, preference)
        if not isinstance(first, _Attempt):
            return None, first

        async def send(node: Node, deadline: float, via: Connection, headers: Headers) -> tuple[Stream, Any]:
            is_quiet = may_be_quiet and node.has_many_streams()
            if is_quiet:
                headers = [*headers, ("understudy-watch-progress", str(QUIET_TIME))]
            if method == "Kv/Scan":
                # Without empty messages, a node that passes many deleted keys looks stalled.
                headers = [*headers, ("understudy-scan-progress", "1")]
            call = via.open(method, request.SerializeToString(), headers)
            stream = Stream(self._runtime, self._locator, node, via, call)

            message = await stream.read(deadline)
            if message is None:
                raise wire.NoAnswer(f"{node.address} ended the stream without a message")
            stream.is_quiet = is_quiet
            return stream, message

        async def send_anywhere(node: Node, deadline: float, via: Connection, headers: Headers) -> tuple[Stream, Any]:
            try:
                return await send(node, deadline, via, headers)
            except (TooManyWatchers, *wire.HISTORY_GONE):
                for other in await self._locator.readers():
                    if other is not node:
                        with suppress(Error):
                            return await other.attempt(Lane.STREAMS, partial(send, other, deadline), deadline)
                raise

        sender = send if needs_primary else send_anywhere
        return await self._retry(Lane.STREAMS, sender, first, began, deadline, needs_primary)

    async def write(self, method: str, request: Any, timeout: float, sent_at: float | None = None) -> Any:
        """Sends a request that has a request id, or is idempotent. `sent_at` is set if it may have been sent before."""
        # A closed client must not report an unknown outcome, which its caller would try to resolve.
        self._locator.check()
        isolation.check(self._shell_addresses)
        began = time.monotonic()
        # Unlike the monotonic clock, the time of day advances while the machine is suspended.
        began_at = time.time()
        in_doubt_since = None if sent_at is None else began_at

        async def send(_: Node, deadline: float, via: Connection, headers: Headers) -> Any:
            nonlocal in_doubt_since
            now = time.time()
            if in_doubt_since and now > in_doubt_since + RESEND_TIME:
                raise Error("the cluster may have forgotten the request id")
            try:
                return await via.call(method, request.SerializeToString(), headers, deadline)
            except Error as error:
                if wire.may_have_taken_effect(error):
                    in_doubt_since = in_doubt_since or now
                raise

        try:
            first = await self._begin(method, request, began, timeout, True, "primary")
            if not isinstance(first, _Attempt):
                return first
            if first.error and wire.may_have_taken_effect(first.error):
                in_doubt_since = began_at
            return await self._retry(_lane_of(method), send, first, began, began + timeout, True)
        except Error as error:
            # A refusal concerns only the last attempt, unless the id belongs to another commit.
            if in_doubt_since is None or isinstance(error, RequestIdReused):
                raise

            request_id = getattr(request, "request_id", b"")
            what = f"request {request_id.hex()}" if request_id else "the request"
            message = f"not known whether {what} took effect; ask with resolve(): {error}"
            kind = wire.Unconfirmed if method in _IDEMPOTENT and isinstance(error, Unavailable) else OutcomeUnknown
            unknown = kind(message, error.reason, error.metadata)
            unknown.request_id = request_id
            unknown.method = method
            unknown.request = request.SerializeToString()
            unknown.sent_at = sent_at or in_doubt_since
            raise unknown from error

    async def _begin(
        self, method: str, request: Any, now: float, timeout: float, needs_primary: bool, preference: str
    ) -> Any:
        """Chooses a node, and tries its pipeline. Returns the response, or an `_Attempt`."""
        node = self._locator.choose(needs_primary, now)
        if node is None:
            return _Attempt(None)

        is_replica = False
        if preference != "primary" and (reader := self._locator.choose_reader(preference, now)):
            node = reader
            is_replica = True

        field = self._pipelined.get(method)
        # Only a single call ends its wait in the node when it is cancelled, and a standby has few places for waits.
        if method in FIELDS and request.HasField("options") and _may_wait(request.options):
            return _Attempt(node, is_replica, REPLICA_WAIT if is_replica else math.inf)
        if field is None or timeout <= 0:
            return _Attempt(node, is_replica)

        pipeline = self._pipelines.get(node.address)
        if pipeline is None or pipeline.node is not node:
            pipeline = self._pipelines[node.address] = Pipeline(self._runtime, self._locator, node)
        answer = pipeline.send(field, request, timeout, now, is_replica)
        result = None if answer is None else await answer
        return result if isinstance(result, Message) else _Attempt(node, is_replica, error=result)

    async def _retry(
        self, lane: Lane, send: Send[T], attempt: _Attempt, began: float, deadline: float, needs_primary: bool
    ) -> T:
        last: Error | None = None
        while True:
            now = time.monotonic()
            pause = 0.0
            if node := attempt.node:
                wait = Wait(node, now + ANSWER_TIME, min(deadline, now + attempt.time_max), None, attempt.is_replica)
                try:
                    if attempt.error:
                        raise attempt.error
                    self._locator.begin(wait)
                    return await node.attempt(lane, partial(send, node, wait.deadline), wait.deadline)
                except Error as error:
                    if wire.may_retry(error) or (attempt.is_replica and isinstance(error, wire.HISTORY_GONE)):
                        last = error
                    elif error.reason == "REFUSED" and not needs_primary and self._locator.is_stand_in(node):
                        # A witness refuses every read.
                        last = NotReady(str(error))
                    else:
                        raise
                finally:
                    self._locator.end(wait)

                _log.debug("an attempt at %s failed: %s", node.address, last)
                if wire.suggests_failover(last):
                    await self._locator.failed(node, last)
                else:
                    asked_for = int(last.metadata.get("retry_after_ms", 0)) / 1000
                    pause = max(min(now - began, BUSY_PAUSE_MAX) * random.uniform(0.5, 1), asked_for)

            pause = max(pause, PAUSE_MIN, min((now - began) / 10, SEARCH_PAUSE_MAX))
            retry_time = max(RETRY_TIME_MIN, min((deadline - now) / 10, ANSWER_MARGIN))
            if time.monotonic() + pause + (retry_time if last else 0) >= deadline:
                raise last or self._locator.why_none()
            await self._runtime.sleep(pause)
            attempt = _Attempt(self._locator.choose(needs_primary, began))


def _lane_of(method: str) -> Lane:
    return Lane.URGENT if method in _URGENT else Lane.CALLS


def _may_wait(options: Any) -> bool:
    return bool(options.token or options.HasField("at") or options.HasField("max_staleness"))

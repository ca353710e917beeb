"""Repeats a call until it succeeds, is refused, or its time is over."""

import logging
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from google.protobuf.message import Message

from ..errors import Error, NotReady, OutcomeUnknown, RequestIdReused, TooManyWatchers, Unavailable
from . import isolation, wire
from .connection import Connection, Headers
from .locator import Locator, Wait
from .node import Lane, Node
from .runtime import Runtime

T = TypeVar("T")

RESEND_TIME = 300.0
"""No write is sent again later than this. Servers remember a request id for at least twice as long."""
ANSWER_TIME = 0.2
"""An answer is overdue shortly before the earliest failover that silence can cause."""
MESSAGE_TIME = 1.3
"""A stream has a message about once a second."""
DRAINED_WAIT = 0.1
"""A stream has no backlog if a message takes this long."""
PAUSE_MIN = 0.005
SEARCH_PAUSE_MAX = 0.05
BUSY_PAUSE_MAX = 0.5
RETRY_TIME_MIN = 0.05
"""A retry with less time would turn a certain refusal into an unknown outcome."""
ANSWER_MARGIN = 0.25
"""A server stops waiting before the deadline, by a tenth of the timeout and at most this."""

_URGENT = {"Leases/KeepAlive", "Slots/AdvanceSlot"}
_IDEMPOTENT = {"Leases/Revoke", "Slots/AdvanceSlot"}
_log = logging.getLogger("understudy")


class Stream:
    """One stream from one node."""

    def __init__(self, runtime: Runtime, locator: Locator, node: Node, connection: Connection, call: Any) -> None:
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

    async def call(self, method: str, request: Message, timeout: float, needs_primary: bool = True) -> Any:
        """Sends a request that is harmless to repeat."""
        # The leases of other tests stay alive.
        if method != "Leases/KeepAlive":
            isolation.check(self._shell_addresses)

        payload = request.SerializeToString()
        deadline = time.monotonic() + timeout
        lane = Lane.URGENT if method in _URGENT else Lane.CALLS
        return await self._retry(
            lane, lambda _, via, headers: via.call(method, payload, headers, deadline), deadline, needs_primary
        )

    async def open(self, method: str, request: Message, deadline: float, needs_primary: bool) -> tuple[Stream, Any]:
        """Returns a stream and its first message."""
        isolation.check(self._shell_addresses)

        async def send(node: Node, via: Connection, headers: Headers) -> tuple[Stream, Any]:
            if method == "Kv/Scan":
                # Without empty messages, a node that passes many deleted keys looks stalled.
                headers = [*headers, ("understudy-scan-progress", "1")]
            call = via.open(method, request.SerializeToString(), headers)
            stream = Stream(self._runtime, self._locator, node, via, call)

            first = await stream.read(deadline)
            if first is None:
                raise wire.NoAnswer(f"{node.address} ended the stream without a message")
            return stream, first

        async def send_anywhere(node: Node, via: Connection, headers: Headers) -> tuple[Stream, Any]:
            try:
                return await send(node, via, headers)
            except (TooManyWatchers, *wire.HISTORY_GONE):
                for other in await self._locator.readers():
                    if other is not node:
                        with suppress(Error):
                            return await other.attempt(Lane.STREAMS, partial(send, other), deadline)
                raise

        return await self._retry(Lane.STREAMS, send if needs_primary else send_anywhere, deadline, needs_primary)

    async def write(self, method: str, request: Any, timeout: float, sent_at: float | None = None) -> Any:
        """Sends a request that has a request id, or is idempotent. `sent_at` is set if it may have been sent before."""
        # A closed client must not report an unknown outcome, which its caller would try to resolve.
        self._locator.check()
        isolation.check(self._shell_addresses)
        payload = request.SerializeToString()
        deadline = time.monotonic() + timeout
        # Unlike the monotonic clock, the time of day advances while the machine is suspended.
        in_doubt_since = None if sent_at is None else time.time()

        async def send(_: Node, via: Connection, headers: Headers) -> Any:
            nonlocal in_doubt_since
            now = time.time()
            if in_doubt_since and now > in_doubt_since + RESEND_TIME:
                raise Error("the cluster may have forgotten the request id")
            try:
                return await via.call(method, payload, headers, deadline)
            except Error as error:
                if wire.may_have_taken_effect(error):
                    in_doubt_since = in_doubt_since or now
                raise

        try:
            return await self._retry(Lane.URGENT if method in _URGENT else Lane.CALLS, send, deadline, True)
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
            unknown.request = payload
            unknown.sent_at = sent_at or in_doubt_since
            raise unknown from error

    async def _retry(
        self,
        lane: Lane,
        send: Callable[[Node, Connection, Headers], Awaitable[T]],
        deadline: float,
        needs_primary: bool,
    ) -> T:
        began = time.monotonic()
        last: Error | None = None
        while True:
            now = time.monotonic()
            pause = 0.0
            if node := self._locator.choose(needs_primary, began):
                wait = Wait(node, now + ANSWER_TIME, deadline)
                try:
                    self._locator.begin(wait)
                    return await node.attempt(lane, partial(send, node), deadline)
                except Error as error:
                    if wire.may_retry(error):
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

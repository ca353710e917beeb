"""Sends the frequent small calls of all tasks to one node over one stream, many in each message (`pipeline.proto`).

A pipeline is only an optimization. It declines each call that it cannot send at once, and the caller then makes a
single call. Threads have none: the thread that serves the stream would cost each call two switches.
"""

import asyncio
import math
import time
from contextlib import suppress
from typing import Any

import grpc

from ..errors import Error, InvalidArgument, LimitExceeded, Unauthenticated, Unavailable
from ..v1.pipeline_pb2 import PipelineRequest
from . import tracing, wire
from .connection import Connection, Headers
from .locator import ANSWER_TIME, Locator, Wait
from .node import Lane, Node
from .runtime import Runtime
from .security import Token

FIELDS = {"Kv/Get": "get", "Kv/Txn": "txn", "Kv/Scan": "scan"}
"""The methods that a pipeline carries, with their field in a call and in its answer."""

PERIOD = 1.0
OPENING_CALLS = 8
"""This many calls within one period open the stream."""
KEEPING_CALLS = 4
"""The stream closes after a period with fewer calls."""
OPENING_TIME = 10.0
OPENING_PAUSE = 2.0
"""After a stream could not be opened."""
SCAN_ENTRIES_MAX = 200
SCAN_PAUSE = 5.0
"""A node that has declined a scan has large values. Its next scans should not be made twice."""
CALLS_MAX = 1024
CALL_BYTES_MAX = 64 << 10
MESSAGE_BYTES_MAX = 256 << 10
FRAMING_BYTES = 48
TICK = 0.025
"""One timer serves the deadlines of all calls."""
DRAIN_TIME = 0.05
"""How long the other calls get before a stream with a cancelled write ends. They are then sent again."""

Answer = asyncio.Future[Any]
"""The response, an `Error`, or None if the call was not carried out."""


class Pipeline:
    """Opens a stream while the calls to one node are frequent."""

    def __init__(self, runtime: Runtime, locator: Locator, node: Node) -> None:
        self._runtime = runtime
        self._locator = locator
        self.node = node
        self._stream: _Stream | None = None
        self._counted = 0
        self._counted_since = -math.inf
        self._closed_until = -math.inf
        """Infinite while a stream is being opened."""

    def send(self, field: str, request: Any, timeout: float, now: float, is_replica: bool) -> Answer | None:
        if stream := self._stream:
            if stream.is_open and self.node.is_current(stream.token, now):
                return stream.send(field, request, timeout, now, is_replica)
            # A stream keeps the token with which it was opened. It ends by itself after its last answer.
            self._stream = None

        if now > self._counted_since + PERIOD:
            self._counted_since = now
            self._counted = 0
        self._counted += 1
        if self._counted >= OPENING_CALLS and now > self._closed_until:
            self._closed_until = math.inf
            self._runtime.spawn(self._run(), self._pause)
        return None

    def _pause(self) -> None:
        self._closed_until = time.monotonic() + OPENING_PAUSE

    async def _run(self) -> None:
        try:
            opening = self.node.attempt(Lane.CALLS, self._open, time.monotonic() + OPENING_TIME)
            stream = await asyncio.wait_for(opening, OPENING_TIME)
        except (Error, asyncio.TimeoutError):
            return self._pause()

        self._stream = stream
        self._closed_until = -math.inf
        await stream.serve()

    async def _open(self, via: Connection, headers: Headers) -> "_Stream":
        token = self.node.token
        return _Stream(self._runtime, self._locator, self.node, token, via, await via.open_pipeline(headers))


class _Stream:
    def __init__(
        self, runtime: Runtime, locator: Locator, node: Node, token: Token, connection: Connection, call: Any
    ) -> None:
        self.token = token
        self.is_open = True
        self._runtime = runtime
        self._locator = locator
        self._node = node
        self._connection = connection
        self._call = call
        self._loop = asyncio.get_running_loop()
        self._last_id = 0
        self._pending: dict[int, tuple[Answer, float, float, bool, str]] = {}
        """By id: the answer, the beginning, the deadline, whether the call has chosen a replica, and its field."""
        self._unsent: dict[int, dict[str, Any]] = {}
        self._unsent_bytes = 0
        self._has_unsent = asyncio.Event()
        self._no_scans_until = -math.inf
        self._period = (time.monotonic(), 0)
        """When it began, and the last id at that time."""
        self._wait: Wait | None = None
        self._ticked_at = time.monotonic()
        self._ends_at = math.inf

    def send(self, field: str, request: Any, timeout: float, now: float, is_replica: bool) -> Answer | None:
        if field == "scan" and (now < self._no_scans_until or not 0 < request.limit <= SCAN_ENTRIES_MAX):
            return None

        call_id = self._last_id + 1
        fields = {"id": call_id, "timeout_ms": math.ceil(timeout * 1000), field: request}
        size = request.ByteSize() + FRAMING_BYTES
        for name, value in tracing.headers():
            fields[name] = value
            size += len(value)
        if size > CALL_BYTES_MAX or self._unsent_bytes + size > MESSAGE_BYTES_MAX or len(self._pending) >= CALLS_MAX:
            return None

        answer = self._loop.create_future()
        self._last_id = call_id
        self._pending[call_id] = (answer, now, now + timeout, is_replica, field)
        if not self._unsent:
            self._has_unsent.set()
        self._unsent[call_id] = fields
        self._unsent_bytes += size
        return answer

    async def serve(self) -> None:
        lost: Error | None = wire.NoAnswer(f"{self._node.address}: the connection ended before the answer")
        writer = asyncio.create_task(self._write())
        self._loop.call_later(TICK, self._tick)
        try:
            # If the stream is cancelled, so is this task.
            while (message := await self._call.read()) is not grpc.aio.EOF:
                self._deliver(message.answers)
        except grpc.RpcError as failure:
            error = wire.error_of(self._node.address, failure)
            if error.reason and not wire.may_have_taken_effect(error):
                lost = None
            await self._connection.failed(failure)
        finally:
            self.is_open = False
            writer.cancel()
            self._call.cancel()
            self._note_overdue(None)
            for call_id, (answer, *_) in self._pending.items():
                if not answer.done():
                    answer.set_result(None if call_id in self._unsent else lost)
            # gRPC keeps its thread until the last call is freed.
            self._call = None
            self._pending = {}

    async def _write(self) -> None:
        call = self._call
        # The reader learns why a write has failed.
        with suppress(grpc.RpcError, asyncio.InvalidStateError):
            while await self._has_unsent.wait():
                self._has_unsent.clear()
                try:
                    await call.write(self._take_unsent())
                except asyncio.CancelledError:
                    call.cancel()
                    raise

    def _take_unsent(self) -> bytes:
        message = PipelineRequest()
        add = message.calls.add
        pending = self._pending
        for call_id, fields in self._unsent.items():
            if pending[call_id][0].done():
                del pending[call_id]
            else:
                add(**fields)
        self._unsent = {}
        self._unsent_bytes = 0
        return message.SerializeToString()

    def _deliver(self, answers: Any) -> None:
        take = self._pending.pop
        for message in answers:
            found = take(message.id, None)
            if found is None or found[0].done():
                continue
            field = message.WhichOneof("result")
            result = getattr(message, field)
            if field == "failed":
                result = self._failure(result)
            elif field == "txn":
                # An outcome that the application keeps would keep the answers of other calls too.
                result = type(result).FromString(result.SerializeToString())
            found[0].set_result(result)

    def _failure(self, failure: Any) -> Error | None:
        error = wire.error_in(self._node.address, failure)
        if isinstance(error, (LimitExceeded, InvalidArgument)):
            self._no_scans_until = time.monotonic() + SCAN_PAUSE
        # A single call logs in again, and has the larger limits.
        return None if isinstance(error, (Unauthenticated, LimitExceeded, InvalidArgument)) else error

    def _tick(self) -> None:
        if self._call is None:
            return
        now = time.monotonic()
        # After a stall of the loop, answers may have arrived that the reader has not seen yet.
        heard_at = now if now < self._ticked_at + 2 * TICK else self._ticked_at
        self._ticked_at = now
        self._end_late_calls(heard_at)
        overdue = [call[3] for call in self._pending.values() if heard_at > call[1] + ANSWER_TIME]
        self._note_overdue(all(overdue) if overdue else None)

        # The node drops a write that still waits only when its stream ends.
        if any(call[0].cancelled() and call[4] == "txn" and now > call[1] + TICK for call in self._pending.values()):
            self._end_at(now if all(call[0].done() for call in self._pending.values()) else now + DRAIN_TIME)

        began, first_id = self._period
        if now > began + PERIOD:
            self._period = (now, self._last_id)
            if self._last_id - first_id < KEEPING_CALLS and not self._pending:
                self._end_at(now)
        if now >= self._ends_at:
            self._call.cancel()
        self._loop.call_later(TICK, self._tick)

    def _end_at(self, latest: float) -> None:
        self.is_open = False
        self._ends_at = min(self._ends_at, latest)

    def _end_late_calls(self, now: float) -> None:
        late = [call_id for call_id, call in self._pending.items() if now >= call[2]]
        for call_id in late:
            answer = self._pending.pop(call_id)[0]
            kind = Unavailable if self._unsent.pop(call_id, None) else wire.NoAnswer
            if not answer.done():
                answer.set_result(kind(f"{self._node.address}: {wire.NO_ANSWER_IN_TIME}"))

    def _note_overdue(self, is_replica: bool | None) -> None:
        """One wait tells the watchdog of all overdue calls. None means that there are none."""
        if self._wait and self._wait.is_replica != is_replica:
            self._locator.end(self._wait)
            self._wait = None
        if is_replica is not None:
            self._wait = self._wait or Wait(self._node, 0, math.inf, is_replica=is_replica)
            self._locator.begin(self._wait)

"""All that differs between the blocking client and the one for asyncio.

The rest of the package is written once, as coroutines that wait only through a `Runtime`. With `Threads`, each wait
blocks instead of suspending, so `finish` can run such a coroutine in the calling thread without an event loop.
"""

import asyncio
import os
import threading
import time
import weakref
from collections.abc import Coroutine
from typing import Any, TypeVar, cast

import grpc

from ..errors import UsageError
from .wire import NoAnswer

T = TypeVar("T")

_grpc_pid: int | None = None
"""The process that made the first call. The threads and sockets of gRPC do not survive a fork."""


def is_forked() -> bool:
    return _grpc_pid not in (None, os.getpid())


def _claim_process() -> None:
    global _grpc_pid
    if _grpc_pid is None:
        _grpc_pid = os.getpid()
    elif is_forked():
        raise UsageError('gRPC does not work after a fork; fork before the first call, or use the start method "spawn"')


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    raise AssertionError("a coroutine of the blocking client was suspended")


class Threads:
    grpc: Any = grpc
    event: Any = threading.Event

    def check(self) -> None:
        _claim_process()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        threading.Thread(target=finish, args=(work,), name="understudy", daemon=True).start()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def wait(self, event: Any, seconds: float) -> None:
        event.wait(seconds)

    async def answer(self, call: Any, calls: set[Any]) -> Any:
        # A blocking call returns its answer, and closing its channel cancels it.
        return call

    async def read(self, call: Any) -> Any:
        """The next message of a stream; None at its end."""
        return next(call, None)

    def cancel_with(self, owner: object, call: Any) -> None:
        """Cancels a stream when `owner` is garbage collected. A blocking stream does that automatically."""

    async def close(self, channel: Any) -> None:
        channel.close()

    async def stop(self) -> None:
        """Threads cannot be cancelled. They end when they see that the client is closed."""


class Tasks:
    """A cancelled gRPC call raises `CancelledError`, which must not reach a task that nobody has cancelled."""

    grpc: Any = grpc.aio
    event: Any = asyncio.Event

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def check(self) -> None:
        _claim_process()
        self._loop = self._loop or asyncio.get_running_loop()
        if self._loop is not asyncio.get_running_loop():
            raise UsageError("the client belongs to another event loop; create one client for each loop")

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, event: Any, seconds: float) -> None:
        waiter = asyncio.create_task(event.wait())
        try:
            await asyncio.wait([waiter], timeout=seconds)
        finally:
            waiter.cancel()

    async def answer(self, call: Any, calls: set[Any]) -> Any:
        """`calls` has the call while it is in progress, so that its connection can cancel it."""
        done = asyncio.Event()
        call.add_done_callback(lambda _: done.set())
        calls.add(call)
        try:
            await done.wait()
        finally:
            calls.discard(call)
            call.cancel()

        if call.cancelled():
            raise NoAnswer("the call was cancelled before the node answered")
        return await call

    async def read(self, call: Any) -> Any:
        reader = asyncio.create_task(call.read())
        try:
            await asyncio.wait([reader])
        finally:
            reader.cancel()

        if reader.cancelled():
            raise NoAnswer("the stream was cancelled before the node answered")
        return None if reader.result() is self.grpc.EOF else reader.result()

    def cancel_with(self, owner: object, call: Any) -> None:
        loop = asyncio.get_running_loop()

        def cancel() -> None:
            # The garbage collector runs in any thread.
            if not call.done() and not loop.is_closed() and not is_forked():
                loop.call_soon_threadsafe(call.cancel)

        weakref.finalize(owner, cancel)

    async def close(self, channel: Any) -> None:
        await channel.close()

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


Runtime = Threads | Tasks

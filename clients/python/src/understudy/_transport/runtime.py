"""All that differs between the blocking client and the one for asyncio.

The rest of the package is written once, as coroutines that wait only through a `Runtime`. With `Threads`, each wait
blocks instead of suspending, so `finish` can run such a coroutine in the calling thread without an event loop.
"""

import _thread
import asyncio
import threading
import time
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar, cast

import grpc

from ..errors import UsageError
from . import forks, greenlets
from .interrupts import InlineStream, release_locks
from .wire import NoAnswer

T = TypeVar("T")
Options = list[tuple[str, int]]

STOP_TIME = 1.0
STOP_POLL = 0.001


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    raise AssertionError("a coroutine of the blocking client was suspended")


def _channel(module: Any, target: str, tls: grpc.ChannelCredentials | None, options: Options) -> Any:
    return module.secure_channel(target, tls, options) if tls else module.insecure_channel(target, options)


class _Wakeup:
    """Ends one wait. Unlike `threading.Event`, it stays usable after an interrupt."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        with suppress(RuntimeError):
            self._lock.release()

    def wait(self, seconds: float) -> None:
        self._lock.acquire(timeout=seconds)


class Threads:
    """Under gevent, the threads are greenlets."""

    event: Any = _Wakeup

    def __init__(self) -> None:
        self._running: set[object] = set()
        self._awaited: set[_Wakeup] = set()

    def check(self) -> None:
        forks.check()

    def spawn(self, work: Coroutine[Any, Any, None], on_cancel: Callable[[], None] = lambda: None) -> bool:
        """Returns False if the work does not run, because Python 3.12 starts no thread in `atexit`."""
        try:
            # `Thread.start` waits for the thread, which is safe neither under a mutex with gevent nor in an interrupt.
            _thread.start_new_thread(self._run, (work,))
        except RuntimeError:
            if threading.main_thread().is_alive():
                raise
            work.close()
            return False
        return True

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        self._running.add(work)
        try:
            finish(work)
        finally:
            self._running.discard(work)

    async def shield(self, work: Coroutine[Any, Any, None]) -> None:
        await work

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def wait(self, event: Any, seconds: float) -> None:
        self._awaited.add(event)
        try:
            event.wait(seconds)
        finally:
            self._awaited.discard(event)

    def channel(self, target: str, tls: grpc.ChannelCredentials | None, options: Options) -> Any:
        if greenlets.are_in_use():
            greenlets.prepare_grpc()
            return _channel(grpc, target, tls, options)
        return _channel(grpc, target, tls, [*options, *InlineStream.options()])

    def start(self, method: Any, is_stream: bool, request: bytes | None, **options: Any) -> Any:
        """Returns a call for `answer`, or a stream for `read`."""
        try:
            if greenlets.are_in_use():
                # With a future, the calls of a connection share one poller, which outlives a killed greenlet.
                return method(request, **options) if is_stream else _result(method.future(request, **options))
            return InlineStream(method(request, **options)) if is_stream else method(request, **options)
        except BaseException as interrupt:
            release_locks(interrupt)
            raise

    async def answer(self, call: Any, calls: set[Any]) -> Any:
        # A blocking call returns its answer, and closing its channel cancels it.
        return call

    async def read(self, call: Any) -> Any:
        """The next message of a stream; None at its end."""
        return next(call, None)

    def cancel_with(self, owner: object, call: Any) -> Any:
        """Cancels a stream when `owner` is garbage collected. Returns the finalizer."""
        finalizer = weakref.finalize(owner, lambda: forks.is_forked() or call.cancel())
        finalizer.atexit = False
        return finalizer

    async def close(self, channel: Any) -> None:
        try:
            channel.close()
        except BaseException as interrupt:
            release_locks(interrupt)
            raise

    async def stop(self) -> None:
        """Waits until the threads have seen that the client is closed, so that a fork finds none inside gRPC."""
        deadline = time.monotonic() + STOP_TIME
        while self._running and time.monotonic() < deadline:
            for event in self._awaited.copy():
                event.set()
            time.sleep(STOP_POLL)


def _result(future: Any) -> Any:
    try:
        return future.result()
    finally:
        future.cancel()


class Tasks:
    """A cancelled gRPC call raises `CancelledError`, which must not reach a task that nobody has cancelled."""

    event: Any = asyncio.Event

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def check(self) -> None:
        forks.check()
        self._loop = self._loop or asyncio.get_running_loop()
        if self._loop is not asyncio.get_running_loop():
            raise UsageError("the client belongs to another event loop; create one client for each loop")

    def spawn(self, work: Coroutine[Any, Any, None], on_cancel: Callable[[], None] = lambda: None) -> bool:
        """An application may cancel all tasks of its loop, even before they start, and then use the client again."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: on_cancel() if task.cancelled() else None)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return True

    async def shield(self, work: Coroutine[Any, Any, None]) -> None:
        """The work continues if the caller is cancelled."""
        await asyncio.shield(work)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, event: Any, seconds: float) -> None:
        waiter = asyncio.create_task(event.wait())
        try:
            await asyncio.wait([waiter], timeout=seconds)
        finally:
            waiter.cancel()

    def channel(self, target: str, tls: grpc.ChannelCredentials | None, options: Options) -> Any:
        channel = _channel(grpc.aio, target, tls, options)
        forks.asyncio_objects.add(channel)
        return channel

    def start(self, method: Any, is_stream: bool, request: bytes | None, **options: Any) -> Any:
        call = method(request, **options)
        forks.asyncio_objects.add(call)
        return call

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
        return None if reader.result() is grpc.aio.EOF else reader.result()

    def cancel_with(self, owner: object, call: Any) -> Any:
        loop = asyncio.get_running_loop()

        def cancel() -> None:
            # The garbage collector runs in any thread.
            if not call.done() and not loop.is_closed() and not forks.is_forked():
                loop.call_soon_threadsafe(call.cancel)

        return weakref.finalize(owner, cancel)

    async def close(self, channel: Any) -> None:
        await channel.close()

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


Runtime = Threads | Tasks

"""All that differs between the blocking client and the one for asyncio: how a caller waits for a call of the core.

The rest of the package is written once, as coroutines that wait only through a `Wait`. `in_thread` blocks instead of
suspending, so `finish` can run such a coroutine in the calling thread without an event loop.
"""

from __future__ import annotations

import asyncio
import atexit
import itertools
import logging
import os
import sys
import weakref
from collections.abc import Coroutine
from typing import Any, Protocol, TypeVar, cast

from . import _native
from ._native import Call, Mailbox

T = TypeVar("T")


class Wait(Protocol):
    def __call__(self, call: Call[T], /) -> Coroutine[Any, Any, T]: ...


_log = logging.getLogger("understudy")
_numbers = itertools.count()


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    raise AssertionError("a coroutine of the blocking client was suspended")


async def in_task(call: Call[T]) -> T:
    loop = asyncio.get_running_loop()
    tasks = _of_loops.get(loop)
    if tasks is None or tasks.mailbox.is_inherited():
        tasks = _of_loops[loop] = _Tasks(loop)
    if "opentelemetry.trace" in sys.modules:
        _trace(call)

    number = next(_numbers)
    try:
        ended = tasks.waiting[number] = loop.create_future()
        if not tasks.unsent:
            loop.call_soon(tasks.send)
        tasks.unsent.append((number, call, ended))
        await ended
        return _result(call)
    except BaseException:
        call.cancel()
        tasks.waiting.pop(number, None)
        # Ctrl-C may have ended the callback that was to send them, and later calls would rely on it.
        if tasks.unsent:
            tasks.send()
        raise


async def in_thread(call: Call[T]) -> T:
    if "opentelemetry.trace" in sys.modules:
        _trace(call)

    try:
        # A server may patch its worker after the client was created.
        if "gevent.monkey" in sys.modules and (greenlets := _Greenlets.of_thread()):
            greenlets.wait(call)
        else:
            call.wait()
        return _result(call)
    except BaseException:
        call.cancel()
        raise


def _result(call: Call[T]) -> T:
    for level, text in call.events() or ():
        _log.log(level, "%s", text)
    return call.result()


class _Tasks:
    """The tasks of one event loop that wait for a call."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.mailbox = Mailbox()
        self.waiting: dict[int, asyncio.Future[None]] = {}
        self.unsent: list[tuple[int, Call[object], asyncio.Future[None]]] = []
        loop.add_reader(self.mailbox.fileno(), self._wake)

    def send(self) -> None:
        unsent, self.unsent = self.unsent, []
        self.mailbox.send([(number, call) for number, call, ended in unsent if not ended.cancelled()])

    def _wake(self) -> None:
        for number in self.mailbox.receive():
            ended = self.waiting.pop(number, None)
            if ended is not None and not ended.done():
                ended.set_result(None)


class _Greenlets:
    """The greenlets of one hub of gevent that wait for a call."""

    def __init__(self, hub: Any) -> None:
        self._mailbox = Mailbox()
        self._waiting: dict[int, Any] = {}
        self._unsent: list[tuple[int, Call[object]]] = []
        self._watcher = hub.loop.io(self._mailbox.fileno(), 1)

    @staticmethod
    def of_thread() -> _Greenlets | None:
        """None if the thread must block. The hub cannot wait for itself, as a signal handler would make it do."""
        is_patched = getattr(sys.modules["gevent.monkey"], "is_module_patched", None)
        if is_patched is None or not (is_patched("threading") or is_patched("socket")):
            return None
        gevent = sys.modules["gevent"]
        hub = gevent.get_hub()
        if gevent.getcurrent() is hub:
            return None

        greenlets: _Greenlets | None = getattr(hub, "understudy", None)
        if greenlets is None or greenlets._mailbox.is_inherited():
            greenlets = hub.understudy = _Greenlets(hub)
        return greenlets

    def wait(self, call: Call[object]) -> None:
        gevent = sys.modules["gevent"]
        number = next(_numbers)
        try:
            waiter = self._waiting[number] = sys.modules["gevent.hub"].Waiter()
            if not self._unsent:
                gevent.get_hub().loop.run_callback(self._send)
            self._unsent.append((number, call))
            if not self._watcher.active:
                self._watcher.start(self._wake)
            waiter.get()
        finally:
            self._waiting.pop(number, None)
            # An active watcher would keep `gevent.wait` from returning.
            if not self._waiting:
                self._watcher.stop()

    def _send(self) -> None:
        unsent, self._unsent = self._unsent, []
        self._mailbox.send(unsent)

    def _wake(self) -> None:
        """After a fork, the socket belongs to the parent, and each call raises `UsageError`."""
        for number in list(self._waiting) if self._mailbox.is_inherited() else self._mailbox.receive():
            if waiter := self._waiting.get(number):
                waiter.switch(None)


_of_loops: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Tasks] = weakref.WeakKeyDictionary()


def _trace(call: Call[object]) -> None:
    """Passes the current span of OpenTelemetry on. Another thread may be in the middle of importing that package."""
    current_span = getattr(sys.modules["opentelemetry.trace"], "get_current_span", None)
    if current_span is not None and (span := current_span().get_span_context()).is_valid:
        call.trace(span.trace_id, span.span_id, span.trace_flags, span.trace_state.to_header())


@atexit.register
def _flush() -> None:
    for call in _native.flush_all():
        call.wait()


os.register_at_fork(before=_native.pause_for_fork, after_in_parent=_native.resume_after_fork)

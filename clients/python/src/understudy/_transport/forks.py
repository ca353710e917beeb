"""Tells whether gRPC works in this process. Its threads and sockets do not survive a fork while it is in use."""

import gc
import os
import time
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any

from ..errors import UsageError

SHUTDOWN_TIME_MAX = 3.0
"""Another library may use gRPC too, and then its threads never end."""
SHUTDOWN_POLL = 0.01
_THREAD_NAMES = (b"grpc_", b"event_engine", b"lifeguard", b"timer_manager")

open_channels: set[int] = set()
asyncio_objects: weakref.WeakSet[Any] = weakref.WeakSet()
"""gRPC keeps its thread for asyncio until the last channel and call are freed."""

_pid = os.getpid()
_is_shutting_down = False


def note_closed(channel: int) -> None:
    global _is_shutting_down
    _is_shutting_down = True
    open_channels.discard(channel)


def is_forked() -> bool:
    """Whether this process was forked while its parent used gRPC."""
    global _pid
    if not open_channels and not asyncio_objects:
        _pid = os.getpid()
    return _pid != os.getpid()


def check() -> None:
    if is_forked():
        raise UsageError('gRPC was in use during the fork; close all clients first, or use the start method "spawn"')


def _await_shutdown() -> None:
    """gRPC shuts down in the background after its last channel. A child that is forked meanwhile cannot use it."""
    global _is_shutting_down
    if open_channels:
        return
    if asyncio_objects:
        gc.collect()

    deadline = time.monotonic() + SHUTDOWN_TIME_MAX
    while _is_shutting_down:
        time.sleep(SHUTDOWN_POLL)
        _is_shutting_down = _has_grpc_threads() and time.monotonic() < deadline


def _has_grpc_threads() -> bool:
    """Only Linux tells."""
    tasks = Path("/proc/self/task")
    for task in tasks.iterdir() if tasks.is_dir() else ():
        with suppress(OSError):
            if (task / "comm").read_bytes().startswith(_THREAD_NAMES):
                return True
    return False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_await_shutdown)

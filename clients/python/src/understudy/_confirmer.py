"""Stores the confirmations of a consumer in the background. One commit covers all that have come meanwhile."""

import asyncio
import atexit
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress

from ._results import Position
from ._transport.forks import is_forked
from ._transport.runtime import Runtime, Threads
from .errors import Error

POLL = 0.005
EXIT_TIME = 3.0
"""How long the end of the program waits for a confirmation."""


class Confirmer:
    def __init__(
        self, runtime: Runtime, busy: set["Confirmer"], send: Callable[[Position, float], Awaitable[None]]
    ) -> None:
        """`busy` has this confirmer while it works in the background."""
        self._runtime = runtime
        self._busy = busy
        self._send = send
        self._mutex = threading.RLock()
        self._wanted = Position(0, 0)
        self._stored = Position(0, 0)
        self._error: Error | None = None

    def check(self) -> None:
        """Raises the failure of a confirmation, once."""
        if error := self._error:
            self._error = None
            raise error

    async def store_later(self, position: Position, timeout: float) -> None:
        with self._mutex:
            self._wanted = max(self._wanted, position)
            if self in self._busy or self._runtime.spawn(self._run(timeout), lambda: self._busy.discard(self)):
                self._busy.add(self)
                if isinstance(self._runtime, Threads):
                    _in_threads.add(self)
                return
        await self.store(position, timeout)

    async def store(self, position: Position, timeout: float) -> None:
        await self._send(position, timeout)
        with self._mutex:
            self._stored = max(self._stored, position)

    async def store_last(self, timeout: float) -> None:
        self._error = None
        if self._stored < self._wanted:
            await self.store(self._wanted, timeout)

    async def settle(self) -> None:
        """Waits until the confirmations so far are stored, or have failed."""
        wanted = self._wanted
        while self._stored < wanted and self in self._busy:
            await self._runtime.sleep(POLL)

    async def _run(self, timeout: float) -> None:
        while True:
            with self._mutex:
                wanted = self._wanted
                if self._stored >= wanted:
                    self._busy.discard(self)
                    return
            try:
                await self.store(wanted, timeout)
            except asyncio.CancelledError:
                # `asyncio.run` ends, and waits for this task.
                with suppress(Error):
                    await self.store_last(EXIT_TIME)
                raise
            except Error as error:
                with self._mutex:
                    self._error = error
                    self._busy.discard(self)
                    return


_in_threads: weakref.WeakSet[Confirmer] = weakref.WeakSet()


@atexit.register
def _await_threads() -> None:
    deadline = time.monotonic() + EXIT_TIME
    while not is_forked() and any(each in each._busy for each in _in_threads) and time.monotonic() < deadline:
        time.sleep(POLL)

"""Scans, watches, the consumers of slots and the leaders of elections, as iterators over the streams of the core."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Generic, TypeVar

from typing_extensions import Self

from . import _inputs, _native
from ._inputs import Time
from ._results import Commit, Entry, Position
from ._session import Session
from ._waiting import Wait
from .errors import InvalidArgument, UsageError

T = TypeVar("T")


class Feed(Generic[T]):
    """An iterator for one thread or task. After `Unavailable` or a cancellation, it continues where it was."""

    def __init__(self, wait: Wait, feed: _native.Feed[T]) -> None:
        self._wait = wait
        self._feed = feed
        self._items: deque[T] = deque()

    @property
    def position(self) -> Position:
        return self._feed.position()

    def close(self) -> None:
        """Ends the iteration, also from another thread or task."""
        self._feed.close()
        self._items.clear()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while True:
            # Another thread may close the iterator at any moment.
            try:
                return self._items.popleft()
            except IndexError:
                pass
            if not await self._fill(None):
                raise StopAsyncIteration

    async def _fill(self, seconds: float | None) -> bool:
        """Returns False at the end of the stream, or if nothing has come within `seconds`."""
        while self._feed.take(self._items) and not self._items:
            if not await self._wait(self._feed.wait(seconds)):
                break
        return bool(self._items)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Scan(Feed[Entry]):
    """The entries of a range, all read at `position`."""


class Leaders(Feed[bytes | None]):
    """The value of the leader of an election: now, and after each change. None means that there is no candidate.

    A leader that is quickly replaced may be left out.
    """

    def __init__(self, session: Session, prefix: bytes) -> None:
        """`prefix` is the name of the election, with which its keys begin."""
        self._session = session
        self._prefix = prefix

    async def _open(self) -> Self:
        session = self._session
        super().__init__(session.wait, await session.wait(session.core().observe(self._prefix)))
        return self


class Commits(Feed[Commit]):
    def __init__(self, wait: Wait, feed: _native.Feed[Commit]) -> None:
        super().__init__(wait, feed)
        self._returned = feed.position()
        self._has_dropped = False
        """`close` has dropped commits that the core counts as taken."""

    @property
    def position(self) -> Position:
        taken = self._feed.position()
        return self._returned if self._items or self._has_dropped else taken

    def close(self) -> None:
        """Ends the iteration, also from another thread or task."""
        self._feed.close()
        self._has_dropped |= bool(self._items)
        self._items.clear()

    async def __anext__(self) -> Commit:
        commit = await super().__anext__()
        self._returned = commit.position
        return commit

    async def poll(self, timeout: Time) -> Commit | None:
        """The next commit; None if none comes within `timeout`, or after `close`. The stream stays open."""
        seconds = _inputs.seconds("timeout", timeout, least=0)
        return await anext(self, None) if self._items or await self._fill(seconds) else None


class Watch(Commits):
    """The commits that change some keys, in order and each once. All up to `position` have been returned."""


class Consumer(Commits):
    """The commits of a slot, in order and each once. All up to `position` have been returned.

    About once a second, a commit without changes reports progress. Confirm those too, because the slot keeps the WAL of
    all keys. A later consumer gets again what this one has not confirmed.
    """

    def __init__(self, wait: Wait, feed: _native.Feed[Commit], confirmations: _native.Confirmations) -> None:
        super().__init__(wait, feed)
        self._confirmations = confirmations

    async def __anext__(self) -> Commit:
        self._confirmations.check()
        return await super().__anext__()

    async def poll(self, timeout: Time) -> Commit | None:
        """The next commit; None if none comes within `timeout`, or after `close`. The stream stays open."""
        self._confirmations.check()
        return await super().poll(timeout)

    async def confirm(self, position: Position | None = None, *, wait: bool = False) -> None:
        """Releases the commits up to `position`, by default all that have been returned.

        Without `wait`, the confirmation is stored in the background, and the next call raises its failure.
        """
        returned = self.position
        position = returned if position is None else _inputs.typed("a position", position, Position)
        if position.lsn > returned.lsn:
            raise InvalidArgument(f"cannot confirm {position}; the consumer has only returned {returned}")

        self._confirmations.check()
        if wait:
            await self._wait(self._confirmations.store(position))
        else:
            self._confirmations.store_later(position)

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        """Stores the last confirmation, and frees the slot. An exception does not wait long for that."""
        self.close()
        if call := self._confirmations.finish(kind is not None):
            # A closed client has stored what it could.
            with suppress(UsageError):
                await self._wait(call)

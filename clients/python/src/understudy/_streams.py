"""Scans, watches and the consumers of slots: streams that continue at another node where they broke."""

import math
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeVar

from typing_extensions import Self

from . import _inputs
from ._confirmer import Confirmer
from ._inputs import Range, Time
from ._results import Commit, Entry, Position, commit_of, entries_of, position_of
from ._session import GRACE_TIME, Read, Session, time_left
from ._transport.forks import is_forked
from ._transport.router import QUIET_TIME, Stream
from .errors import Error, InvalidArgument, PositionAbandoned, Unauthenticated, Unavailable, WrongCluster
from .v1 import kv_pb2 as kv
from .v1 import slot_pb2

T = TypeVar("T")

PAUSE_MIN = 0.01
PAUSE_MAX = 1.0
SILENCE_MIN = 4.0
"""A stream may be silent for this long even if the timeout is shorter, because progress comes only once a second."""
SILENCE_MAX = 300.0
"""The largest message crosses a link of 1 Mbit/s in less time."""


class Feed(ABC, Generic[T]):
    """An iterator for one thread or task. After `Unavailable` or a cancellation, it continues where it was."""

    _method: str
    _is_endless = True
    _preference = "primary"
    _may_be_quiet = False

    def __init__(self, session: Session, request: Any, timeout: float, needs_primary: bool) -> None:
        self._session = session
        self._request = request
        self._timeout = timeout
        self._silence_max = max(timeout, SILENCE_MIN)
        self._needs_primary = needs_primary
        self._stream: Stream | None = None
        self._items: deque[T] = deque()
        self._has_ended = False
        self._is_closed = False
        self.position = Position(0, 0)

    @abstractmethod
    def _take(self, message: Any) -> None:
        """Queues the items of a message, and changes the request so that a new stream continues after them.

        Python raises an interrupt only at a call or a loop, so none may come between these two steps.
        """

    async def _open(self, deadline: float = math.inf) -> Self:
        deadline = min(deadline, time.monotonic() + self._timeout)
        try:
            self._stream, first = await self._session.router.open(
                self._method, self._request, deadline, self._needs_primary, self._preference, self._may_be_quiet
            )
            is_whole = self._stream is None
            self._take(first)
            self._has_ended |= is_whole
        except BaseException:
            self._disconnect()
            raise

        if self._has_ended:
            self._disconnect()
        return self

    async def _receive(self, until: float = math.inf, deadline: float = math.inf) -> None:
        """Waits for one message, but not beyond `until`. Fails if it cannot open a stream before `deadline`."""
        pause = PAUSE_MIN
        while not self._items and not self._has_ended and time.monotonic() < until:
            stream = self._stream
            if stream is None:
                await self._open(deadline)
                continue

            try:
                return await self._read(stream, until)
            except (Unavailable, Unauthenticated):
                # The token may only have expired. Nodes may also accept each new stream, and then fail it again.
                if time.monotonic() + pause >= deadline:
                    raise
            deadline = min(deadline, time.monotonic() + self._timeout)
            await self._session.runtime.sleep(pause)
            pause = min(pause * 2, PAUSE_MAX)

    async def _read(self, stream: Stream, until: float) -> None:
        silent_at = time.monotonic() + self._silence_max + (QUIET_TIME if self._may_be_quiet and stream.is_quiet else 0)
        try:
            message = await stream.read(min(until, silent_at))
            if message is not None:
                self._take(message)
            elif self._is_endless:
                raise Unavailable("the node ended the stream")
            else:
                self._has_ended = True
                self._disconnect()
        except BaseException:
            self._disconnect()
            # A large message may have been on its way over a thin link, and would be cut off again.
            if time.monotonic() >= silent_at:
                self._silence_max = min(2 * self._silence_max, max(self._timeout, SILENCE_MAX))
            raise
        if self._items:
            self._silence_max = max(self._timeout, SILENCE_MIN)

    def _disconnect(self) -> None:
        stream = self._stream
        self._stream = None
        if stream and not is_forked():
            stream.cancel()

    def close(self) -> None:
        """Ends the iteration, also from another thread or task."""
        self._is_closed = True
        self._has_ended = True
        self._disconnect()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while not self._items and not self._has_ended:
            await self._receive()

        if self._is_closed or not self._items:
            self._disconnect()
            raise StopAsyncIteration
        return self._items.popleft()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Pages(Feed[T]):
    """A scan, whatever it makes of its entries."""

    _method = "Kv/Scan"
    _is_endless = False
    _token = b""

    @abstractmethod
    def _convert(self, entries: Any) -> list[T]: ...

    @classmethod
    async def _begin(
        cls,
        session: Session,
        keys: Range,
        read: Read,
        *,
        limit: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Self:
        request = kv.ScanRequest(
            start=keys.start, end=keys.end, limit=limit, reverse=reverse, keys_only=keys_only, options=read.options
        )
        scan = cls(session, request, read.timeout, read.needs_primary)
        scan._preference = read.preference
        try:
            return await scan._open()
        except (PositionAbandoned, WrongCluster):
            session.forget(request.options.token)
            raise

    def _take(self, message: kv.ScanResponse) -> None:
        request = self._request
        self.position = position_of(message.read_position)
        self._token = message.token
        self._session.note(self.position, self._token)
        entries = self._convert(message.entries)
        count = len(entries)
        if self._stream is None:
            # No message follows.
            self._items += entries
            return

        request.options.CopyFrom(kv.ReadOptions(consistency=kv.CONSISTENCY_AT, at=message.read_position))
        self._needs_primary = False
        if not entries:
            return

        last = message.entries[-1].key
        self._items += entries
        if request.reverse:
            request.end = last
        else:
            request.start = last + b"\0"
        if request.limit:
            request.limit -= count
            self._has_ended |= request.limit == 0

    async def _rest(self, deadline: float) -> list[T]:
        entries: list[T] = []
        async with self:
            while True:
                entries += self._items
                self._items.clear()
                if self._has_ended:
                    return entries
                time_left(deadline)
                await self._receive(deadline, deadline)


class Scan(Pages[Entry]):
    """The entries of a range, all read at `position`."""

    def _convert(self, entries: Any) -> list[Entry]:
        return entries_of(entries)


class _Fetch:
    """Receives one message in the background, because the stream would end if a read were cancelled."""

    def __init__(self, session: Session) -> None:
        self._done = session.runtime.event()
        self._once = threading.Lock()
        self._is_done = False
        self.error: Exception | None = None

    async def wait(self, feed: Feed[Commit], until: float) -> bool:
        """Returns whether the message or an error has come."""
        session = feed._session
        session.locator.check()
        if not self._once.locked() and not session.runtime.spawn(self._run(feed)):
            await self._run(feed)

        while not self._is_done:
            await session.runtime.wait(self._done, max(0, min(until - time.monotonic(), PAUSE_MAX)))
            session.locator.check()
            if time.monotonic() >= until:
                break
        return self._is_done

    async def _run(self, feed: Feed[Commit]) -> None:
        if not self._once.acquire(blocking=False):
            return
        try:
            await feed._receive()
        except Exception as error:
            self.error = error
        finally:
            self._is_done = True
            self._done.set()


class Commits(Feed[Commit]):
    _fetch: _Fetch | None = None

    async def __anext__(self) -> Commit:
        await self._finish_fetch(math.inf)
        commit = await super().__anext__()
        self.position = commit.position
        return commit

    async def poll(self, timeout: Time) -> Commit | None:
        """The next commit; None if none comes within `timeout`, or after `close`. The stream stays open."""
        until = time.monotonic() + _inputs.seconds("timeout", timeout, least=0)
        has_fetched = False
        while await self._finish_fetch(until):
            if self._items or self._has_ended:
                return await anext(self, None)
            if has_fetched and time.monotonic() >= until:
                break
            self._fetch = _Fetch(self._session)
            has_fetched = True
        return None

    async def _finish_fetch(self, until: float) -> bool:
        fetch = self._fetch
        if fetch is None or self._is_closed:
            return True
        if not await fetch.wait(self, until):
            return False

        self._fetch = None
        if fetch.error:
            raise fetch.error
        return True


class Watch(Commits):
    """The commits that change some keys, in order and each once. All up to `position` have been returned."""

    _method = "Kv/Watch"

    def __init__(
        self, session: Session, keys: list[kv.Keys], after: Position, progress: bool = False, previous: bool = False
    ) -> None:
        request = kv.WatchRequest(keys=keys, after=_inputs.position(after), return_previous=previous)
        super().__init__(session, request, session.timeout(), False)
        self._progress = progress
        self._may_be_quiet = not progress
        self.position = after

    def _take(self, message: kv.WatchResponse) -> None:
        commit = commit_of(message, self._request.return_previous)
        if not commit.changes and commit.position < self.position:
            # The node has not reached the position of the watch yet.
            return

        if commit.changes or self._progress:
            self._items += [commit]
        else:
            self.position = commit.position
        self._request.after.CopyFrom(message.position)

    async def _has_changed(self, until: float, deadline: float) -> bool:
        """Waits for one message, which may only report progress."""
        await self._receive(until, deadline)
        return bool(self._items)


class Consumer(Commits):
    """The commits of a slot, in order and each once. All up to `position` have been returned.

    About once a second, a commit without changes reports progress. Confirm those too, because the slot keeps the WAL of
    all keys. A later consumer gets again what this one has not confirmed.
    """

    _method = "Slots/Consume"

    def __init__(self, session: Session, request: slot_pb2.ConsumeRequest) -> None:
        super().__init__(session, request, session.timeout(), True)
        self._confirmer = Confirmer(session.runtime, session.confirming, partial(_advance, session, request))

    async def __anext__(self) -> Commit:
        self._confirmer.check()
        return await super().__anext__()

    async def poll(self, timeout: Time) -> Commit | None:
        """The next commit; None if none comes within `timeout`, or after `close`. The stream stays open."""
        self._confirmer.check()
        return await super().poll(timeout)

    def _take(self, message: slot_pb2.ConsumeResponse) -> None:
        if message.kind == slot_pb2.SLOT_KIND_PHYSICAL:
            self.close()
            raise InvalidArgument(f"slot {self._request.name} is physical and has no commits; give a logical one")

        position = position_of(message.position)
        # Only the first message of a stream names the cluster.
        if message.system_id:
            self._request.system_id = message.system_id
            self.position = position
        else:
            commits = [commit_of(commit) for commit in message.commits]
            if not commits or commits[-1].position != position:
                commits.append(Commit(position, []))
            self._items += commits
        self._request.after.CopyFrom(message.position)

    async def confirm(self, position: Position | None = None, *, wait: bool = False) -> None:
        """Releases the commits up to `position`, by default all that have been returned.

        Without `wait`, the confirmation is stored in the background, and the next call raises its failure.
        """
        position = self.position if position is None else _inputs.typed("a position", position, Position)
        if position.lsn > self.position.lsn:
            raise InvalidArgument(f"cannot confirm {position}; the consumer has only returned {self.position}")

        self._session.locator.check()
        self._confirmer.check()
        await (self._confirmer.store if wait else self._confirmer.store_later)(position, self._timeout)

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        """Stores the last confirmation, and frees the slot. An exception does not wait long for that."""
        if is_forked():
            return self.close()

        grace_time = min(self._timeout, GRACE_TIME)
        began = time.monotonic()
        try:
            await self._confirmer.store_last(self._timeout if kind is None else grace_time)
        except Error:
            if kind is None:
                raise
        finally:
            self.close()

        # Otherwise the slot is free as soon as the node notices the end of the stream.
        with suppress(Error):
            request = slot_pb2.ReleaseSlotRequest(name=self._request.name, consumer=self._request.consumer)
            await self._session.router.call(
                "Slots/ReleaseSlot", request, grace_time if kind is None else time_left(began + grace_time)
            )


async def _advance(session: Session, slot: slot_pb2.ConsumeRequest, position: Position, timeout: float) -> None:
    request = slot_pb2.AdvanceSlotRequest(
        name=slot.name, position=_inputs.position(position), consumer=slot.consumer, system_id=slot.system_id
    )
    await session.router.write("Slots/AdvanceSlot", request, timeout)

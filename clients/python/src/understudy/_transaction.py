"""Optimistic transactions: a function reads at one position, and its writes commit only if what it read is unchanged.

A key is unchanged if it has the version that was read. A range is unchanged if none of its keys was written after the
position, and it has as many keys as were read.
"""

import inspect
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import TypeVar

from . import _inputs, compare, step
from ._inputs import Data, Durability, Range, Time
from ._results import Entry, Position, Transacted, entry_of, position_of
from ._session import Read, Session, time_left
from ._streams import Scan
from ._transport.router import RESEND_TIME
from .errors import Conflict, OutcomeUnknown, PreconditionFailed, UsageError
from .v1 import kv_pb2 as kv

T = TypeVar("T")

LATE_TIME = 1.0
"""A rerun or commit that begins just before the deadline gets this long, so that it ends with a definite answer."""


class Transaction:
    """One run of the function of `transact`. Its writes stay in the client until the function returns."""

    def __init__(self, session: Session, deadline: float) -> None:
        self._session = session
        self._deadline = deadline
        self._requests = 0
        self._idle_since = time.monotonic()
        self._position: Position | None = None
        self._token = b""
        self._stored: dict[bytes, Entry | None] = {}
        self._written: dict[bytes, bytes | None] = {}
        self._incremented: set[bytes] = set()
        """Only the commit knows their values."""
        self._deleted_ranges: list[Range] = []
        self._first_steps: list[kv.Step] = []
        """The deletions of ranges, each after the earlier writes to its keys. They run before `_steps`."""
        self._steps: dict[bytes, list[kv.Step]] = {}
        self._unchanged: list[kv.Compare] = []
        self._required: list[kv.Compare] = []
        self._has_ended = False

    async def get(self, key: Data) -> bytes | None:
        """Sees the earlier writes of this run."""
        key = _inputs.key(key)
        if not self._is_written(key):
            await self._read(key)
        return self._value_of(key)

    async def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Like `get` for each key, in one call."""
        wanted = _inputs.key_list(keys)
        while unread := [key for key in dict.fromkeys(wanted) if not self._is_written(key) and key not in self._stored]:
            with self._waiting():
                read = self._read_options()
                response = await self._session.read_many(unread, read)
            if self._accepts(read, position_of(response.position), response.token):
                for key, result in zip(unread, response.results, strict=True):
                    self._note_read(key, result.get.entry, result.get.HasField("entry"))
        return [self._value_of(key) for key in wanted]

    def _is_written(self, key: bytes) -> bool:
        if key in self._incremented:
            raise _unknown_until_commit("a key that it has incremented")
        return key in self._written or any(key in keys for keys in self._deleted_ranges)

    def _value_of(self, key: bytes) -> bytes | None:
        if self._is_written(key):
            return self._written.get(key)
        entry = self._stored[key]
        return entry.value if entry else None

    async def get_entry(self, key: Data) -> Entry | None:
        """The value with its version, lease and remaining time, for a key that this run has not written yet."""
        key = _inputs.key(key)
        if key in self._steps or self._is_written(key):
            raise UsageError("a written key has no version until the commit; call get_entry before the write")
        return await self._read(key)

    async def _read(self, key: bytes) -> Entry | None:
        while key not in self._stored:
            with self._waiting():
                read = self._read_options()
                response = await self._session.read("Kv/Get", kv.GetRequest(key=key, options=read.options), read)
            if self._accepts(read, position_of(response.read_position), response.token):
                self._note_read(key, response, response.HasField("value"))
        return self._stored[key]

    def _note_read(self, key: bytes, message: kv.Entry | kv.GetResponse, exists: bool) -> None:
        self._unchanged.append(compare.version(key, "==", position_of(message.version)))
        self._stored.setdefault(key, entry_of(key, message) if exists else None)

    async def scan(self, keys: Range, *, limit: int | None = None, reverse: bool = False) -> list[tuple[bytes, bytes]]:
        """Returns keys and values. The primary walks the range again for the commit, so keep it short."""
        _inputs.key_range(keys)
        if any(key in keys for key in self._incremented):
            raise _unknown_until_commit("a range with a key that it has incremented")
        if any(_overlap(keys, deleted) for deleted in self._deleted_ranges):
            raise _unknown_until_commit("a range that overlaps one that it has deleted")

        written = {key: value for key, value in self._written.items() if key in keys}
        # This run may have deleted some of the stored keys.
        wanted = _inputs.limit(limit) and _inputs.limit(limit) + len(written)
        while True:
            with self._waiting():
                read = self._read_options()
                scan = await Scan._begin(self._session, keys, read, limit=wanted, reverse=reverse)
                stored = {entry.key: entry.value for entry in await scan._rest(self._deadline)}
            if self._accepts(read, scan.position, scan._token):
                break

        merged = [(key, value) for key, value in (stored | written).items() if value is not None]
        pairs = sorted(merged, reverse=reverse)[:limit]
        if len(pairs) == limit:
            # The result does not depend on the rest of the range.
            last = pairs[-1][0]
            keys = Range(last, keys.end) if reverse else Range(keys.start, last + b"\0")

        self._unchanged.append(compare.version(keys, "<=", self._position or scan.position))
        self._unchanged.append(compare.count(keys, "==", sum(key in keys for key in stored)))
        return pairs

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Time | None = None,
        lease: int | None = None,
        keep_expiry: bool = False,
        keep_value: bool = False,
        must_exist: bool = False,
    ) -> None:
        """As in `step.put`, the key never expires without an option, even if its previous value did."""
        put = step.put(
            key, value, ttl=ttl, lease=lease, keep_expiry=keep_expiry, keep_value=keep_value, must_exist=must_exist
        )
        self._write(put.put.key, put.put.value, put)

    def delete(self, key: Data) -> None:
        self._write(_inputs.key(key), None, step.delete(key))

    def delete_range(self, keys: Range) -> None:
        """Deletes the keys that the range has at the commit, without reading them. This run cannot scan them later."""
        self._check_open()
        deletion = step.delete(_inputs.key_range(keys))
        for key in [key for key in self._steps if key in keys]:
            self._first_steps += self._steps.pop(key)
            self._written.pop(key, None)
            self._incremented.discard(key)
        self._first_steps.append(deletion)
        self._deleted_ranges.append(keys)

    def increment(self, key: Data, by: int = 1, *, ttl: Time | None = None) -> None:
        """Adds to the value that the key has at the commit, so others that change it cause no conflict.

        This run cannot read the key later. A missing key counts as 0, and only such a key gets the `ttl`.
        """
        self._check_open()
        increment = step.increment(key, by, ttl=ttl)
        self._incremented.add(increment.increment.key)
        self._steps.setdefault(increment.increment.key, []).append(increment)

    def require(self, condition: kv.Compare) -> None:
        """If the condition does not hold at the commit, `transact` raises `PreconditionFailed` and does not retry."""
        self._check_open()
        self._required.append(_inputs.typed("a condition", condition, kv.Compare))

    def _write(self, key: bytes, value: bytes | None, write: kv.Step) -> None:
        self._check_open()
        if not write.put.keep_value:
            self._written[key] = value
            self._incremented.discard(key)

        # A write replaces the one before it, unless one of the two depends on the earlier state of the key.
        steps = self._steps.setdefault(key, [])
        if steps and not _is_dependent(steps[-1]) and not _is_dependent(write):
            steps.pop()
        steps.append(write)

    def _check_open(self) -> None:
        if self._has_ended:
            raise UsageError("the transaction has ended; use it only inside the function of transact")

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        """Surrounds each request. The time between requests belongs to the function, and postpones the deadline."""
        if not self._requests:
            self._deadline += time.monotonic() - self._idle_since
        self._requests += 1
        try:
            yield
        finally:
            self._idle_since = time.monotonic()
            self._requests -= 1

    def _read_options(self) -> Read:
        self._check_open()
        if self._position is None:
            return self._session.read_options(consistency="linearizable", timeout=time_left(self._deadline))
        # A standby may not have reached the position yet.
        timeout = time_left(self._deadline)
        return self._session.read_options(at=self._position, read_preference="primary", timeout=timeout)

    def _accepts(self, read: Read, position: Position, token: bytes) -> bool:
        """The first answer fixes the position. A concurrent read that chose another one must be repeated."""
        self._position = self._position or position
        self._token = self._token or token
        return read.options is not None or position == self._position

    async def _run(self, function: Callable[["Transaction"], Awaitable[T]]) -> T:
        try:
            result = await function(self)
        finally:
            self._has_ended = True
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError("a generator would run after its transaction has ended; return a list instead")
        return result

    async def _commit(self, durability: Durability | None, resolve_for: float | None) -> bool:
        """Returns False after a conflict."""
        if not self._steps and not self._first_steps and not self._required:
            return True

        # The nested transaction tells a failed requirement from a conflict.
        otherwise = [step.txn(when=self._required)] if self._required else []
        txn = _inputs.txn(self._required + self._unchanged, chain(self._first_steps, *self._steps.values()), otherwise)
        with self._waiting():
            timeout = max(time_left(self._deadline), LATE_TIME)
            try:
                outcome = await self._session.txn(txn, durability=durability, timeout=timeout)
            except OutcomeUnknown as unknown:
                if resolve_for is None or time.time() > unknown.sent_at + RESEND_TIME:
                    raise
                outcome = await self._session.resolve(unknown, min(resolve_for, RESEND_TIME))
        if not outcome and self._required and not outcome.results[0][0]:
            raise PreconditionFailed("not written: a required condition does not hold", "PRECONDITION_FAILED")
        self._position = outcome.position
        self._token = outcome.token
        return outcome.succeeded


def _is_dependent(write: kv.Step) -> bool:
    return write.HasField("increment") or write.put.keep_expiry or write.put.keep_value or write.put.must_exist


def _overlap(one: Range, other: Range) -> bool:
    return one.start in other or other.start in one


def _unknown_until_commit(what: str) -> UsageError:
    return UsageError(f"a transaction cannot read {what}; read before that write")


async def transact(
    session: Session,
    function: Callable[[Transaction], Awaitable[T]],
    durability: Durability | None,
    timeout: float,
    resolve_for: float | None,
) -> Transacted[T]:
    rerun_until = time.monotonic() + timeout
    transaction = Transaction(session, rerun_until)
    runs = 0
    ticket = None
    try:
        while True:
            runs += 1
            began = time.monotonic()
            result = await transaction._run(function)
            if await transaction._commit(durability, resolve_for):
                return Transacted(result, transaction._position or Position(0, 0), transaction._token, runs)

            ticket = session.contention.join() if ticket is None else ticket
            pause = session.contention.pause(ticket, time.monotonic() - began)
            if time.monotonic() + pause >= rerun_until:
                why = "others kept changing what the transaction read"
                raise Conflict(f"not written: {why}; read less, or allow more time")
            await session.runtime.sleep(pause)
            transaction = Transaction(session, max(transaction._deadline, time.monotonic() + LATE_TIME))
    finally:
        if ticket is not None:
            session.contention.leave(ticket)

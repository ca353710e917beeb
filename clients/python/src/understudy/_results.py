"""What calls return."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeVar

from .errors import InvalidArgument, ResultsExpired
from .v1 import kv_pb2 as kv

T = TypeVar("T")


class Position(NamedTuple):
    """A position in the log. Later positions compare as greater."""

    timeline: int
    lsn: int

    def __str__(self) -> str:
        return f"{self.lsn >> 32:X}/{self.lsn & 0xFFFFFFFF:08X}@{self.timeline}"

    @classmethod
    def parse(cls, text: str | bytes) -> "Position":
        """Reads a position as `str` and the command line print it."""
        if isinstance(text, bytes):
            text = text.decode(errors="replace")
        found = re.fullmatch(r"\s*([0-9a-fA-F]{1,8})/([0-9a-fA-F]{1,8})@([0-9]{1,10})\s*", text)
        if not found or int(found[3]) >= 2**32:
            raise InvalidArgument(f"{text!r} is not a position; give LSN@TIMELINE, for example 0/01000028@1")
        return cls(int(found[3]), int(found[1], 16) << 32 | int(found[2], 16))


@dataclass(frozen=True, slots=True)
class Entry:
    key: bytes
    value: bytes
    version: Position
    """The position of the commit that wrote the value."""
    created_lsn: int
    write_count: int
    lease: int | None
    ttl: float | None
    """The seconds until the key expires."""


class Draft:
    """Becomes an `Entry` by a change of its class. The constructor of a frozen class takes five times as long."""

    __slots__ = Entry.__slots__


class Entries(list[Entry]):
    """The result of `step.scan`."""

    more: bool = False
    """Whether the range has further keys."""


class Deleted(int):
    """The result of `step.delete`: the number of deleted keys."""

    previous: list[Entry]
    """What was deleted, if the step has asked for it."""
    next: bytes | None
    """The first key that remains because of the limit."""


class _Pair(NamedTuple):
    key: bytes
    value: bytes | None
    """None if the key was deleted or has expired."""


class Change(_Pair):
    """A pair of a key and its new value."""

    previous: Entry | None = None
    """For a watch with `previous`: what the key had before, if it existed. It has no `ttl`."""
    previous_omitted: bool = False
    """The previous entries of one commit are limited to 8 MiB. Read this one at the LSN before the commit."""


class Commit(NamedTuple):
    position: Position
    changes: list[Change]
    """Empty if the stream only reports its progress."""


@dataclass(slots=True)
class Outcome:
    """The answer to a write or a transaction. It is true if the conditions held."""

    succeeded: bool
    position: Position
    _response: kv.TxnResponse = field(repr=False)

    def __bool__(self) -> bool:
        return self.succeeded

    @property
    def already_done(self) -> bool:
        """Whether an earlier attempt with the same request id had made the commit."""
        return self._response.already_done

    @property
    def token(self) -> bytes:
        """A read with this token sees the commit, also in another process."""
        return self._response.token

    @property
    def revision(self) -> int:
        """The revision of the commit, as in etcd's API; 0 if the server has sent none."""
        return self._response.revision

    @property
    def results(self) -> list[Any]:
        """One result for each step that ran, as described in `understudy.step`."""
        if reason := self._response.no_results_reason:
            raise ResultsExpired(f"committed at {self.position}, but the results have expired; read the keys", reason)
        return [_result_of(result) for result in self._response.results]


@dataclass(frozen=True, slots=True)
class Transacted(Generic[T]):
    """The result of `transact_with`."""

    value: T
    """What the function has returned."""
    position: Position
    """That of the commit, or that of the reads if nothing was written."""
    token: bytes
    """A read with this token sees the transaction, also in another process."""
    runs: int


def position_of(message: kv.Position) -> Position:
    return tuple.__new__(Position, (message.timeline, message.lsn))


def entry_of(key: bytes, message: kv.Entry | kv.GetResponse) -> Entry:
    info = message.info
    version = message.version
    entry: Any = Draft()
    entry.key = key
    entry.value = message.value
    entry.version = tuple.__new__(Position, (version.timeline, version.lsn))
    entry.created_lsn = info.created_lsn
    entry.write_count = info.write_count
    entry.lease = info.lease or None
    entry.ttl = info.ttl.ToNanoseconds() / 1e9 if info.HasField("ttl") else None
    entry.__class__ = Entry
    return entry  # type: ignore[no-any-return]


def entries_of(messages: Iterable[kv.Entry]) -> list[Entry]:
    return [entry_of(message.key, message) for message in messages]


def outcome_of(answer: bytes) -> Outcome:
    response = kv.TxnResponse.FromString(answer)
    return Outcome(response.succeeded, position_of(response.position), response)


def _result_of(result: kv.StepResult) -> Any:
    match result.WhichOneof("result"):
        case "get" if result.get.HasField("entry"):
            return entry_of(result.get.entry.key, result.get.entry)
        case "range":
            entries = Entries(entries_of(result.range.entries))
            entries.more = result.range.more
            return entries
        case "put" if result.put.HasField("previous"):
            return entry_of(result.put.previous.key, result.put.previous)
        case "delete" | "delete_range":
            message = result.delete if result.HasField("delete") else result.delete_range
            deleted = Deleted(message.deleted)
            deleted.previous = entries_of(message.previous)
            deleted.next = message.next or None
            return deleted
        case "increment":
            return result.increment.value
        case "txn":
            return result.txn.succeeded, [_result_of(nested) for nested in result.txn.results]
    return None

"""Checks the arguments of calls, and converts them to messages."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, TypedDict, TypeVar

from google.protobuf.duration_pb2 import Duration

from ._results import Position
from .errors import InvalidArgument, LimitExceeded
from .v1 import kv_pb2 as kv

KEY_BYTES_MAX = 16 << 10
VALUE_BYTES_MAX = 4 << 20
TXN_BYTES_MAX = 12 << 20
TXN_PARTS_MAX = 10_000
TXN_DEPTH_MAX = 16
SECONDS_MAX = 100 * 366 * 24 * 3600

T = TypeVar("T")
Data = str | bytes | bytearray | memoryview
Time = float | timedelta
Durability = Literal["off", "local", "remote_write", "on", "remote_apply"]
Consistency = Literal["linearizable", "session", "eventual"]
ReadPreference = Literal["primary", "any", "prefer_standby", "endpoints"]


class WriteOptions(TypedDict, total=False):
    durability: Durability | None
    request_id: bytes | None
    timeout: Time | None


class ReadOptions(TypedDict, total=False):
    consistency: Consistency | None
    token: bytes | None
    max_staleness: Time | None
    at: Position | None
    read_preference: ReadPreference | None
    timeout: Time | None


@dataclass(frozen=True, init=False)
class Range:
    """The keys from `start` up to, but without, `end`. An empty bound is open, so `Range()` has all keys."""

    start: bytes
    end: bytes

    def __init__(self, start: Data = b"", end: Data = b"") -> None:
        # The bound after the longest key has one more byte.
        object.__setattr__(self, "start", data("the start of a range", start, KEY_BYTES_MAX + 1))
        object.__setattr__(self, "end", data("the end of a range", end, KEY_BYTES_MAX + 1))

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)


def prefix(start: Data) -> Range:
    """The keys that begin with `start`."""
    start = data("a prefix", start, KEY_BYTES_MAX)
    stem = start.rstrip(b"\xff")
    return Range(start, stem[:-1] + bytes([stem[-1] + 1]) if stem else b"")


def at_most(what: str, size: int, limit: int, unit: str) -> None:
    if size > limit:
        message = f"{what} has {size} {unit}, but the limit is {limit}; make it smaller"
        raise LimitExceeded(message, "LIMIT_EXCEEDED", {"limit": str(limit)})


def data(what: str, given: Data, limit: int) -> bytes:
    if isinstance(given, str):
        given = given.encode()
    elif isinstance(given, (bytes, bytearray, memoryview)):
        given = bytes(given)
    else:
        raise TypeError(f"{what} must be bytes or str, not {type(given).__name__}")
    if len(given) > limit:
        at_most(what, len(given), limit, "bytes")
    return given


def key(given: Data) -> bytes:
    checked = data("a key", given, KEY_BYTES_MAX)
    if not checked:
        raise InvalidArgument("the key is empty; give at least one byte")
    return checked


def value(given: Data) -> bytes:
    return data("a value", given, VALUE_BYTES_MAX)


def keys(given: Data | Range) -> kv.Keys:
    if isinstance(given, Range):
        return kv.Keys(range=kv.Keys.Range(start=given.start, end=given.end))
    return kv.Keys(key=key(given))


def key_list(given: Iterable[Data]) -> list[bytes]:
    if isinstance(given, (str, bytes, bytearray, memoryview)):
        raise TypeError("the keys must be a list, not one key")
    return [key(each) for each in given]


def key_range(given: Range) -> Range:
    if not isinstance(given, Range):
        raise TypeError(f"the keys must be understudy.prefix(...) or understudy.Range(...), not {type(given).__name__}")
    return given


def typed(what: str, given: T, kind: type) -> T:
    """Protobuf takes None for a field that is not set, and some versions take a bool or a float for an int."""
    if not isinstance(given, kind) or isinstance(given, bool):
        raise TypeError(f"{what} must be {kind.__name__}, not {type(given).__name__}")
    return given


def limit(given: int | None) -> int:
    if given is not None and typed("limit", given, int) < 1:
        raise InvalidArgument(f"the limit is {given}; give at least 1, or None for no limit")
    return given or 0


def seconds(what: str, given: Time, least: float = 0.001) -> float:
    if isinstance(given, timedelta):
        given = given.total_seconds()
    if not isinstance(given, (int, float)) or isinstance(given, bool):
        raise TypeError(f"{what} must be seconds or a timedelta, not {type(given).__name__}")
    if not least <= given <= SECONDS_MAX:
        raise InvalidArgument(f"{what} is {given} s; give from {least} s to 100 years")
    return given


def duration(what: str, given: Time | None) -> Duration | None:
    if given is None:
        return None
    whole, nanos = divmod(round(seconds(what, given) * 1e9), 10**9)
    return Duration(seconds=whole, nanos=nanos)


def position(given: Position) -> kv.Position:
    typed("a position", given, Position)
    # In its first moments a cluster reads at the start of the log with the timeline 0, which no request may have.
    timeline = max(given.timeline, 1) if given.lsn else given.timeline
    return kv.Position(timeline=timeline, lsn=given.lsn)


def choice(what: str, given: str, choices: Mapping[str, T]) -> T:
    if given not in choices:
        raise InvalidArgument(f"{given!r} is no {what}; give one of {', '.join(choices)}")
    return choices[given]


def txn(when: Iterable[kv.Compare], then: Iterable[kv.Step], otherwise: Iterable[kv.Step]) -> kv.Txn:
    message = kv.Txn(compares=list(when), then=list(then), otherwise=list(otherwise))
    parts, size = _measure(message, 1)
    at_most("the transaction", parts, TXN_PARTS_MAX, "compares and steps")
    at_most("the transaction", size, TXN_BYTES_MAX, "bytes")
    return message


def can_write(message: kv.Txn) -> bool:
    steps = (*message.then, *message.otherwise)
    return any(step.WhichOneof("step") not in ("get", "range", "txn") or can_write(step.txn) for step in steps)


def _measure(message: kv.Txn, depth: int) -> tuple[int, int]:
    """The number of compares and steps, and the bytes of their keys and values."""
    at_most("the transaction", depth, TXN_DEPTH_MAX, "levels")
    parts = len(message.compares)
    size = sum(len(compare.keys.key) + len(compare.value) for compare in message.compares)

    for step in (*message.then, *message.otherwise):
        parts += 1
        if step.HasField("txn"):
            nested_parts, nested_size = _measure(step.txn, depth + 1)
            parts += nested_parts
            size += nested_size
        else:
            size += len(step.put.key or step.delete.key or step.get.key or step.increment.key) + len(step.put.value)
    return parts, size

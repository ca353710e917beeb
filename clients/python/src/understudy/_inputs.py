"""Checks the arguments of calls, and converts them to messages."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, TypedDict, TypeVar, get_args

from google.protobuf.duration_pb2 import Duration

from ._native import KEY_BYTES_MAX, VALUE_BYTES_MAX, Reading
from ._results import Position
from .errors import InvalidArgument, LimitExceeded
from .v1 import kv_pb2 as kv

SECONDS_MAX = 100 * 366 * 24 * 3600

T = TypeVar("T")
Data = str | bytes | bytearray | memoryview
Time = float | timedelta
Durability = Literal["off", "local", "remote_write", "on", "remote_apply"]
Consistency = Literal["linearizable", "session", "eventual"]
ReadPreference = Literal["primary", "any", "prefer_standby", "endpoints"]

_DURABILITIES = {
    "off": kv.DURABILITY_OFF,
    "local": kv.DURABILITY_LOCAL,
    "remote_write": kv.DURABILITY_REMOTE_WRITE,
    "on": kv.DURABILITY_ON,
    "remote_apply": kv.DURABILITY_REMOTE_APPLY,
}
_CONSISTENCIES = {name: name for name in get_args(Consistency)}
_PREFERENCES = {name: name for name in get_args(ReadPreference)}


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


def data(what: str, given: Data, limit: int) -> bytes:
    if isinstance(given, str):
        given = given.encode()
    elif isinstance(given, (bytes, bytearray, memoryview)):
        given = bytes(given)
    else:
        raise TypeError(f"{what} must be bytes or str, not {type(given).__name__}")
    if len(given) > limit:
        message = f"{what} has {len(given)} bytes, but the limit is {limit}; make it smaller"
        raise LimitExceeded(message, "LIMIT_EXCEEDED", {"limit": str(limit)})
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


def bounds(given: Range, after: Data | None) -> tuple[bytes, bytes, bytes]:
    key_range(given)
    return given.start, given.end, b"" if after is None else data("the key in after", after, KEY_BYTES_MAX)


def typed(what: str, given: T, kind: type) -> T:
    """Protobuf takes None for a field that is not set, and some versions take a bool or a float for an int."""
    if not isinstance(given, kind) or isinstance(given, bool):
        raise TypeError(f"{what} must be {kind.__name__}, not {type(given).__name__}")
    return given


def limit(given: int | None) -> int:
    if given is not None and typed("limit", given, int) < 1:
        raise InvalidArgument(f"the limit is {given}; give at least 1, or None for no limit")
    return min(given or 0, 2**63)


def seconds(what: str, given: Time, least: float = 0.001) -> float:
    if isinstance(given, timedelta):
        given = given.total_seconds()
    if not isinstance(given, (int, float)) or isinstance(given, bool):
        raise TypeError(f"{what} must be seconds or a timedelta, not {type(given).__name__}")
    if not least <= given <= SECONDS_MAX:
        raise InvalidArgument(f"{what} is {given} s; give from {least} s to 100 years")
    return given


def optional_seconds(what: str, given: Time | None, least: float = 0.001) -> float | None:
    return None if given is None else seconds(what, given, least)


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


def durability(given: Durability | None) -> kv.Durability:
    return choice("durability", given, _DURABILITIES) if given else kv.DURABILITY_UNSPECIFIED


def request_id(given: bytes) -> bytes:
    if len(typed("request_id", given, bytes)) != 16 or not any(given):
        raise InvalidArgument("a request id has 16 bytes that are not all zero; give uuid.uuid4().bytes")
    return given


def txn(when: Iterable[kv.Compare], then: Iterable[kv.Step], otherwise: Iterable[kv.Step]) -> kv.Txn:
    return kv.Txn(compares=list(when), then=list(then), otherwise=list(otherwise))


def reading(
    defaults: tuple[Consistency, ReadPreference],
    /,
    *,
    consistency: Consistency | None = None,
    token: bytes | None = None,
    max_staleness: Time | None = None,
    at: Position | None = None,
    read_preference: ReadPreference | None = None,
    timeout: Time | None = None,
) -> Reading:
    if at is not None and (consistency or token or max_staleness):
        raise InvalidArgument("a read at a position has no consistency, token or max_staleness; omit them")
    checked = None if at is None else position(at)

    return Reading(
        choice("consistency", consistency or defaults[0], _CONSISTENCIES),
        choice("read_preference", read_preference or defaults[1], _PREFERENCES),
        b"" if token is None else typed("token", token, bytes),
        optional_seconds("max_staleness", max_staleness),
        None if checked is None else (checked.timeline, checked.lsn),
        optional_seconds("timeout", timeout),
    )

"""The conditions of a transaction. All of them see the state before its first step.

For a range, a condition must hold for each existing key.
"""

from typing import Any, Literal

from . import _inputs
from ._inputs import Data, Range
from ._results import Position
from .v1 import kv_pb2 as kv

Relation = Literal["==", "!=", "<", "<=", ">", ">="]

_RELATIONS = {
    "==": kv.RELATION_EQUAL,
    "!=": kv.RELATION_NOT_EQUAL,
    "<": kv.RELATION_LESS,
    "<=": kv.RELATION_LESS_OR_EQUAL,
    ">": kv.RELATION_GREATER,
    ">=": kv.RELATION_GREATER_OR_EQUAL,
}


def exists(keys: Data | Range) -> kv.Compare:
    """At least one of the keys exists."""
    return _compare(keys, "==", exists=True)


def absent(keys: Data | Range) -> kv.Compare:
    return _compare(keys, "==", exists=False)


def value(keys: Data | Range, relation: Relation, target: Data) -> kv.Compare:
    """Compares in byte order. Never holds for a missing key."""
    return _compare(keys, relation, value=_inputs.value(target))


def number(keys: Data | Range, relation: Relation, target: int) -> kv.Compare:
    """Compares the value as a decimal integer. A missing key counts as 0."""
    return _compare(keys, relation, number=_inputs.typed("a number", target, int))


def version(keys: Data | Range, relation: Relation, target: Position) -> kv.Compare:
    """A missing key has the version `Position(0, 0)`."""
    return _compare(keys, relation, version=_inputs.position(target))


def created_lsn(keys: Data | Range, relation: Relation, target: int) -> kv.Compare:
    return _compare(keys, relation, created_lsn=_inputs.typed("an LSN", target, int))


def count(keys: Range, relation: Relation, target: int) -> kv.Compare:
    """Compares the number of existing keys."""
    return _compare(_inputs.key_range(keys), relation, key_count=_inputs.typed("a count", target, int))


def _compare(keys: Data | Range, relation: Relation, **target: Any) -> kv.Compare:
    return kv.Compare(keys=_inputs.keys(keys), relation=_inputs.choice("relation", relation, _RELATIONS), **target)

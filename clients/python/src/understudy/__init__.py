"""The client for Understudy. `understudy.asyncio` has the same classes for asyncio.

>>> db = understudy.Client("10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400")
>>> db.increment("visits")
1
"""

from . import asyncio as asyncio
from . import compare, errors, step, tuples
from ._blocking import Client, Consumer, Election, Leaders, Lease, Lock, Scan, Transaction, Watch
from ._inputs import Consistency, Durability, Range, ReadPreference, prefix
from ._native import VERSION as _VERSION
from ._results import Change, Commit, Deleted, Entries, Entry, Outcome, Position, Transacted
from ._security import Security
from .errors import Error, OutcomeUnknown, Unavailable
from .v1.kv_pb2 import Compare as Compare
from .v1.kv_pb2 import Step as Step

__version__ = _VERSION

__all__ = [
    "Change",
    "Client",
    "Commit",
    "Consistency",
    "Consumer",
    "Deleted",
    "Durability",
    "Election",
    "Entries",
    "Entry",
    "Error",
    "Leaders",
    "Lease",
    "Lock",
    "Outcome",
    "OutcomeUnknown",
    "Position",
    "Range",
    "ReadPreference",
    "Scan",
    "Security",
    "Transacted",
    "Transaction",
    "Unavailable",
    "Watch",
    "compare",
    "errors",
    "prefix",
    "step",
    "tuples",
]

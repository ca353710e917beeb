"""The client for asyncio. Ranges, compares, steps, results and errors are those of `understudy`."""

from ._client import Client
from ._lease import Lease
from ._lock import Election, Lock
from ._streams import Consumer, Leaders, Scan, Watch
from ._transaction import Transaction

__all__ = ["Client", "Consumer", "Election", "Leaders", "Lease", "Lock", "Scan", "Transaction", "Watch"]

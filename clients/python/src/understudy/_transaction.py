"""Optimistic transactions: a function reads at one position, and its writes commit if what it read is unchanged."""

import inspect
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from . import _inputs, step
from ._inputs import Data, Range, Time
from ._native import Runs
from ._results import Entry, Transacted
from ._waiting import Wait
from .errors import UsageError
from .v1 import kv_pb2 as kv

T = TypeVar("T")


class Transaction:
    """One run of the function of `transact`. Its writes stay in the client until the function returns."""

    def __init__(self, wait: Wait, runs: Runs) -> None:
        self._wait = wait
        self._runs: Runs | None = runs

    async def get(self, key: Data) -> bytes | None:
        """Sees the earlier writes of this run."""
        return await self._wait(self._open().get(_inputs.key(key)))

    async def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Like `get` for each key, in one call."""
        return await self._wait(self._open().get_many(_inputs.key_list(keys)))

    async def get_entry(self, key: Data) -> Entry | None:
        """The value with its version, lease and remaining time, for a key that this run has not written yet."""
        return await self._wait(self._open().get_entry(_inputs.key(key)))

    async def scan(
        self, keys: Range, *, after: Data | None = None, limit: int | None = None, reverse: bool = False
    ) -> list[tuple[bytes, bytes]]:
        """Returns keys and values. The primary walks the range again for the commit, so keep it short."""
        bounds = _inputs.bounds(keys, after)
        return await self._wait(self._open().scan(bounds, _inputs.limit(limit), bool(reverse)))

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
        self._write(put)

    def delete(self, key: Data) -> None:
        self._write(step.delete(_inputs.key(key)))

    def delete_range(self, keys: Range) -> None:
        """Deletes the keys that the range has at the commit, without reading them. This run cannot scan them later."""
        self._write(step.delete(_inputs.key_range(keys)))

    def increment(self, key: Data, by: int = 1, *, ttl: Time | None = None) -> None:
        """Adds to the value that the key has at the commit, so others that change it cause no conflict.

        This run cannot read the key later. A missing key counts as 0, and only such a key gets the `ttl`.
        """
        self._write(step.increment(key, by, ttl=ttl))

    def require(self, condition: kv.Compare) -> None:
        """If the condition does not hold at the commit, `transact` raises `PreconditionFailed` and does not retry."""
        self._open().require(_inputs.typed("a condition", condition, kv.Compare).SerializeToString())

    def _write(self, write: kv.Step) -> None:
        self._open().write(write.SerializeToString())

    def _open(self) -> Runs:
        if self._runs is None:
            raise UsageError("the transaction has ended; use it only inside the function of transact")
        return self._runs


async def transact(wait: Wait, runs: Runs, function: Callable[[Transaction], Awaitable[T]]) -> Transacted[T]:
    while True:
        transaction = Transaction(wait, runs)
        try:
            result = await function(transaction)
        finally:
            transaction._runs = None
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError("a generator would run after its transaction has ended; return a list instead")

        if done := await wait(runs.commit()):
            return Transacted(result, *done)

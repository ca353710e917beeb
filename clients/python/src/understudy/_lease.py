"""A lease from its grant to its revocation. The core keeps it alive meanwhile."""

from contextlib import suppress

from typing_extensions import Self

from ._native import Held
from ._waiting import Wait
from .errors import Error


class Lease:
    """Keys that are put with `lease=lease.id` are deleted when it ends. Leaving its `with` block revokes it."""

    def __init__(self, wait: Wait, held: Held) -> None:
        self.id = held.lease_id()
        self._wait = wait
        self._held = held

    def remaining(self) -> float:
        """The seconds for which the lease certainly does not expire. Once it is 0, it stays 0.

        If somebody else revokes the lease, that shows only with the next keep-alive.
        """
        return self._held.remaining()

    async def revoke(self) -> None:
        """Returns when the keys are deleted. After an error or a cancellation, it continues in the background."""
        try:
            await self._wait(self._held.revoke())
        finally:
            self._held.abandon()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        try:
            with suppress(Error):
                if call := self._held.leave(kind is not None):
                    await self._wait(call)
        finally:
            self._held.abandon()

"""Keeps a lease alive in the background, and tells when it may have ended.

The cluster counts the TTL from the arrival of a keep-alive. The client counts from before it sent that keep-alive, so
it gives the lease up first.
"""

import math
import threading
import time
from contextlib import suppress

from typing_extensions import Self

from . import _inputs
from ._inputs import Time
from ._session import Session, new_request_id
from ._transport.runtime import is_forked
from .errors import Error, UnknownLease, UsageError
from .v1 import lease_pb2

RENEWALS = 3
"""Keep-alives in one TTL. A failover may therefore take two thirds of the TTL."""
TRUSTED_SHARE = 0.99
"""Of the TTL, because clocks run at slightly different rates."""
RETRY_PAUSE = 0.2
NAP_MAX = 1.0
"""Timers stand still while the machine is suspended, so a long wait looks at the clock this often."""


def _now() -> float:
    """A time that advances while the machine is suspended, as that of the cluster does."""
    clock = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
    return time.monotonic() if clock is None else time.clock_gettime(clock)


class Lease:
    """Keys that are put with `lease=lease.id` are deleted when it ends. Leaving its `with` block revokes it."""

    def __init__(self, session: Session, lease_id: int, ttl: float, renewed_at: float) -> None:
        self.id = lease_id
        self._session = session
        self._ttl = ttl
        self._mutex = threading.RLock()
        self._renewed_at = renewed_at
        self._ended = session.runtime.event()

    @classmethod
    async def _grant(cls, session: Session, ttl: Time) -> Self:
        ttl = _inputs.seconds("ttl", ttl, least=1)
        request = lease_pb2.GrantLeaseRequest(request_id=new_request_id(), ttl=_inputs.duration("ttl", ttl))
        sent_at = _now()
        # The outcome of a failed grant does not matter, because a lease that nobody knows expires.
        granted = await session.router.call("Leases/Grant", request, session.timeout())
        if _now() > sent_at + ttl / RENEWALS:
            # It is not known which attempt of a slow grant started the lease.
            sent_at = await _renew(session, granted.lease, session.timeout())

        lease = cls(session, granted.lease, ttl, sent_at)
        session.runtime.spawn(lease._keep_alive())
        return lease

    def remaining(self) -> float:
        """The seconds for which the lease certainly does not expire. Once it is 0, it stays 0.

        If somebody else revokes the lease, that shows only with the next keep-alive.
        """
        if is_forked():
            return 0.0
        with self._mutex:
            return max(0.0, self._renewed_at + self._ttl * TRUSTED_SHARE - _now())

    async def revoke(self) -> None:
        """Returns when the keys are deleted. After an error the lease expires, because it is no longer kept alive."""
        await self._revoke(self._session.timeout())

    async def _revoke(self, timeout: float) -> None:
        self._session.runtime.check()
        self._give_up()
        request = lease_pb2.RevokeLeaseRequest(request_id=new_request_id(), lease=self.id)
        with suppress(UnknownLease):
            self._session.outcome(await self._session.router.call("Leases/Revoke", request, timeout))

    async def _end(self) -> None:
        """Revokes the lease if that is possible before it expires anyway."""
        with suppress(Error):
            await self._revoke(min(self._ttl, self._session.timeout()))

    def _give_up(self) -> None:
        with self._mutex:
            self._renewed_at = -math.inf
        self._ended.set()

    async def _keep_alive(self) -> None:
        runtime = self._session.runtime
        while remaining := self.remaining():
            try:
                self._session.locator.check()
                due_in = self._renewed_at + self._ttl / RENEWALS - _now()
                if due_in > 0:
                    await runtime.wait(self._ended, min(due_in, NAP_MAX))
                    continue
                sent_at = await _renew(self._session, self.id, remaining)
            except (UnknownLease, UsageError):
                self._give_up()
            except Error:
                await runtime.wait(self._ended, RETRY_PAUSE)
            else:
                with self._mutex:
                    # A late answer must not revive a lease that the application may have seen as lost.
                    if self.remaining():
                        self._renewed_at = sent_at

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._end()


async def _renew(session: Session, lease_id: int, timeout: float) -> float:
    """Returns the time from which the lease lasts for its TTL."""
    sent_at = _now()
    await session.router.call("Leases/KeepAlive", lease_pb2.KeepAliveRequest(lease=lease_id), timeout)
    return sent_at

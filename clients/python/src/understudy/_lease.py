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
from ._session import GRACE_TIME, Session, new_request_id, time_left
from ._transport.forks import is_forked
from .errors import Error, OutcomeUnknown, UnknownLease, UsageError
from .v1 import lease_pb2

RENEWALS = 3
"""Keep-alives in one TTL. A failover may therefore take two thirds of the TTL."""
TRUSTED_SHARE = 0.99
"""Of the TTL, because clocks run at slightly different rates."""
RETRY_PAUSE = 0.2
ABANDON_TIME = 60.0
"""How long a revocation is retried in the background."""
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
    async def _grant(cls, session: Session, ttl: Time, deadline: float) -> Self:
        ttl = _inputs.seconds("ttl", ttl, least=1)
        request = lease_pb2.GrantLeaseRequest(request_id=new_request_id(), ttl=_inputs.duration("ttl", ttl))
        sent_at = _now()
        # The outcome of a failed grant does not matter, because a lease that nobody knows expires.
        granted = await session.router.call("Leases/Grant", request, time_left(deadline))
        if _now() > sent_at + ttl / RENEWALS:
            # It is not known which attempt of a slow grant started the lease.
            sent_at = await _renew(session, granted.lease, time_left(deadline))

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
        """Returns when the keys are deleted. After an error or a cancellation, it continues in the background."""
        await self._revoke(self._session.deadline())

    async def _revoke(self, deadline: float) -> None:
        self._session.runtime.check()
        try:
            self._session.revocations.add(self)
            self._give_up()
            await self._send_revocation(time_left(deadline))
        except BaseException:
            self._abandon()
            raise
        finally:
            self._session.revocations.discard(self)

    async def _send_revocation(self, timeout: float) -> None:
        request = lease_pb2.RevokeLeaseRequest(request_id=new_request_id(), lease=self.id)
        try:
            self._session.outcome(await self._session.router.write("Leases/Revoke", request, timeout))
        except (UnknownLease, OutcomeUnknown) as error:
            if error.reason != "UNKNOWN_LEASE":
                raise

    async def _end(self, deadline: float) -> None:
        """Revokes the lease if that is possible before it expires anyway."""
        with suppress(Error):
            await self._revoke(min(deadline, time.monotonic() + self._ttl))

    def _abandon(self) -> None:
        """Revokes the lease in the background."""
        abandoned = self._session.revocations

        async def revoke() -> None:
            try:
                with suppress(Error):
                    await self._send_revocation(min(self._ttl, ABANDON_TIME))
            finally:
                abandoned.discard(self.id)

        self._give_up()
        if self.id not in abandoned:
            abandoned.add(self.id)
            if not self._session.runtime.spawn(revoke()):
                abandoned.discard(self.id)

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

    async def __aexit__(self, kind: object, *_: object) -> None:
        await self._end(exit_deadline(self._session, kind is not None))


def exit_deadline(session: Session, has_failed: bool) -> float:
    """An exception, which may be an interrupt or a cancellation, does not wait long for a release."""
    return session.deadline(time.monotonic() + GRACE_TIME if has_failed else math.inf)


async def _renew(session: Session, lease_id: int, timeout: float) -> float:
    """Returns the time from which the lease lasts for its TTL."""
    sent_at = _now()
    await session.router.call("Leases/KeepAlive", lease_pb2.KeepAliveRequest(lease=lease_id), timeout)
    return sent_at

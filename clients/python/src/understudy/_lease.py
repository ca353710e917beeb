"""A lease from its grant to its revocation. `_renewer` keeps it alive meanwhile."""

import math
import time
from contextlib import suppress

from typing_extensions import Self

from . import _inputs
from ._inputs import Time
from ._renewer import RENEWALS, Term, now
from ._session import GRACE_TIME, Session, new_request_id, time_left
from .errors import Error, OutcomeUnknown, UnknownLease
from .v1 import lease_pb2

ABANDON_TIME = 60.0
"""How long a revocation is retried in the background."""


class Lease:
    """Keys that are put with `lease=lease.id` are deleted when it ends. Leaving its `with` block revokes it."""

    def __init__(self, session: Session, term: Term) -> None:
        self.id = term.id
        self._session = session
        self._ttl = term.ttl
        self._term = term

    @classmethod
    async def _grant(cls, session: Session, ttl: Time, deadline: float) -> Self:
        ttl = _inputs.seconds("ttl", ttl, least=1)
        request = lease_pb2.GrantLeaseRequest(request_id=new_request_id(), ttl=_inputs.duration("ttl", ttl))
        sent_at = now()
        # The outcome of a failed grant does not matter, because a lease that nobody knows expires.
        granted = await session.router.call("Leases/Grant", request, time_left(deadline))
        if now() > sent_at + ttl / RENEWALS:
            # It is not known which attempt of a slow grant started the lease.
            sent_at = await session.renewer.renew(granted.lease, time_left(deadline))

        term = Term(granted.lease, ttl, sent_at)
        session.renewer.add(term)
        return cls(session, term)

    def remaining(self) -> float:
        """The seconds for which the lease certainly does not expire. Once it is 0, it stays 0.

        If somebody else revokes the lease, that shows only with the next keep-alive.
        """
        return self._term.remaining()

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
        self._session.renewer.give_up(self._term)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        await self._end(exit_deadline(self._session, kind is not None))


def exit_deadline(session: Session, has_failed: bool) -> float:
    """An exception, which may be an interrupt or a cancellation, does not wait long for a release."""
    return session.deadline(time.monotonic() + GRACE_TIME if has_failed else math.inf)

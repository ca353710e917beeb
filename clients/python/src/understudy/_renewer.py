"""Keeps the leases of a client alive in the background, many in one call.

The cluster counts the TTL from the arrival of a keep-alive. The client counts from before it sent that keep-alive, so
it gives a lease up first.
"""

import math
import threading
import time
from functools import partial

from ._transport.forks import is_forked
from ._transport.locator import Locator
from ._transport.router import Router
from ._transport.runtime import Runtime
from .errors import Error, UnknownLease, UsageError
from .v1 import lease_pb2

RENEWALS = 3
"""Keep-alives in one TTL. A failover may therefore take two thirds of the TTL."""
EARLY_SHARE = 1 / 6
"""A lease joins the keep-alive of others if it is due within this share of its TTL."""
TRUSTED_SHARE = 0.99
"""Of the TTL, because clocks run at slightly different rates."""
LEASES_MAX = 1000
"""In one call."""
CALL_TIME_MIN = 1.0
"""A lease that is about to end must not cut the call of the others short."""
RETRY_PAUSE = 0.2
NAP_MAX = 0.1
"""A new lease may be due earlier than all others, and timers stand still while the machine is suspended."""


def now() -> float:
    """A time that advances while the machine is suspended, as that of the cluster does."""
    clock = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
    return time.monotonic() if clock is None else time.clock_gettime(clock)


class Term:
    """The time for which one lease certainly lasts."""

    def __init__(self, lease_id: int, ttl: float, renewed_at: float) -> None:
        self.id = lease_id
        self.ttl = ttl
        self.renewed_at = renewed_at
        self._mutex = threading.RLock()

    def remaining(self) -> float:
        if is_forked():
            return 0.0
        with self._mutex:
            return max(0.0, self.renewed_at + self.ttl * TRUSTED_SHARE - now())

    def extend(self, sent_at: float) -> None:
        with self._mutex:
            # A late answer must not revive a lease that the application may have seen as lost.
            if self.remaining():
                self.renewed_at = sent_at

    def end(self) -> None:
        with self._mutex:
            self.renewed_at = -math.inf


class Renewer:
    def __init__(self, runtime: Runtime, locator: Locator, router: Router) -> None:
        self._runtime = runtime
        self._locator = locator
        self._router = router
        self._mutex = threading.RLock()
        self._due: dict[Term, float] = {}
        """The time of the next keep-alive; infinite while one is on its way."""
        self._first_due = math.inf
        self._is_running = False

    def add(self, term: Term) -> None:
        with self._mutex:
            self._plan([term])
            if not self._is_running:
                self._is_running = self._runtime.spawn(self._run(), partial(setattr, self, "_is_running", False))

    def give_up(self, term: Term) -> None:
        term.end()
        self._due.pop(term, None)

    async def renew(self, lease_id: int, timeout: float) -> float:
        """Returns the time from which the lease lasts for its TTL."""
        sent_at = now()
        await self._router.call("Leases/KeepAlive", lease_pb2.KeepAliveRequest(lease=lease_id), timeout)
        return sent_at

    def _plan(self, terms: list[Term]) -> None:
        earliest = now() + RETRY_PAUSE
        with self._mutex:
            for term in terms:
                if term.remaining():
                    self._due[term] = max(term.renewed_at + term.ttl / RENEWALS, earliest)
                    self._first_due = min(self._first_due, self._due.get(term, math.inf))
                else:
                    self._due.pop(term, None)

    async def _run(self) -> None:
        stopped = self._runtime.event()
        while True:
            try:
                self._locator.check()
            except UsageError:
                for term in list(self._due):
                    self.give_up(term)
            with self._mutex:
                if not self._due:
                    self._is_running = False
                    return
                terms = self._take_due()

            self._begin(terms)
            await self._runtime.wait(stopped, max(0.0, min(self._first_due - now(), NAP_MAX)))

    def _take_due(self) -> list[Term]:
        present = now()
        if present < self._first_due:
            return []
        terms = [term for term, due in list(self._due.items()) if due <= present + term.ttl * EARLY_SHARE]
        self._due.update(dict.fromkeys(terms, math.inf))
        self._first_due = min(list(self._due.values()), default=math.inf)
        return terms

    def _begin(self, terms: list[Term]) -> None:
        for start in range(0, len(terms), LEASES_MAX):
            batch = terms[start : start + LEASES_MAX]
            self._runtime.spawn(self._renew_batch(batch), partial(self._plan, batch))

    async def _renew_batch(self, terms: list[Term]) -> None:
        slow = []
        try:
            if living := [term for term in terms if term.remaining()]:
                slow = await self._send(living)
        except Error:
            pass

        self._plan(list(set(terms) - set(slow)))
        self._begin(slow)

    async def _send(self, terms: list[Term]) -> list[Term]:
        """Returns the leases for which the node has not waited, because they took longer than the others."""
        timeout = max(min(term.remaining() for term in terms), CALL_TIME_MIN)
        if len(terms) == 1:
            try:
                terms[0].extend(await self.renew(terms[0].id, timeout))
            except UnknownLease:
                terms[0].end()
            return []

        sent_at = now()
        request = lease_pb2.KeepAliveManyRequest(leases=[term.id for term in terms])
        response = await self._router.call("Leases/KeepAliveMany", request, timeout)
        slow = []
        for term, result in zip(terms, response.results, strict=True):
            if result.HasField("ttl"):
                term.extend(sent_at)
            elif not result.HasField("failed"):
                slow.append(term)
            elif result.failed.reason == "UNKNOWN_LEASE":
                term.end()
        return slow

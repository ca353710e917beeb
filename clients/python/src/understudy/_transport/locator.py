"""Chooses the node for a call.

A node counts as the primary if it says so itself, and no node knows a later timeline. While there is none, calls go to
any node that answers, which may forward them. The nodes are asked for their status only while a call needs it, and
each one separately, so that a dead node delays no other.

A frozen primary fails no call. A watchdog therefore looks for another primary while an answer is overdue, and then
closes the connections of the waiting calls, which makes them retry. Quiet streams have no messages that could be
overdue, so one probe in each second stands for all of them at a node.
"""

import copy
import itertools
import math
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from ..errors import Error, NotPrimary, Refused, Unavailable, UsageError, WrongCluster
from ..v1.cluster_pb2 import MEMBER_STATE_DELAYED, MEMBER_STATE_STREAMING, StatusResponse
from .clusters import Clusters
from .node import Lane, Node
from .runtime import Runtime, finish
from .security import Account

ANSWER_TIME = 0.2
"""An answer is overdue shortly before the earliest failover that silence can cause."""
PROBE_TIMEOUT = 5.0
INLINE_PROBE_TIMEOUT = 1.0
"""Without threads, the caller probes one node after another."""
SEARCH_INTERVAL = 0.015
"""Between two probes of a node while calls have nowhere to go."""
REFRESH_INTERVAL = 2.0
"""Between two probes while calls succeed, and between two attempts at a node that does not forward."""
SILENCE = 0.5
"""Calls neither wait for a node nor try it if its probe takes longer."""
ROLE_VALID = 0.25
"""A slow call causes no probes for this time after the primary has confirmed its role."""
PULSE_INTERVAL = 1.0
"""Between two probes of a node with quiet streams."""
PULSE_TIME = 0.3
"""Such a probe is overdue after this time."""
TICK = 0.05
IDLE_TICKS_MAX = 20


@dataclass(eq=False)
class _Report:
    """What is known about one node."""

    node: Node
    status: StatusResponse | None = None
    error: Error | None = None
    asked_at: float = -math.inf
    answered_at: float = -math.inf
    valid_at: float = -math.inf
    """When the probe began that was answered last."""
    is_asked: bool = False
    refused_forwarding_at: float = -math.inf
    failed_at: float = -math.inf

    def is_silent(self, now: float) -> bool:
        return self.is_asked and now > self.asked_at + SILENCE

    def follows_archive(self) -> bool:
        return self.status is not None and self.status.HasField("recovery")


@dataclass(eq=False, slots=True)
class Wait:
    """A wait for an answer. The watchdog also enforces the deadline of one message, which gRPC cannot."""

    node: Node
    overdue_at: float
    deadline: float
    cancel: Callable[[], object] | None = None
    is_replica: bool = False
    """The call has chosen this node, so it leaves only if the node is silent."""
    quiet_in: str | None = None
    """The cluster of a quiet stream. Its `overdue_at` is the time after which it certainly has no backlog."""


class Locator:
    def __init__(self, runtime: Runtime, account: Account, seeds: list[str], discover: bool) -> None:
        self._runtime = runtime
        self._account = account
        self._seeds = seeds
        self._discover = discover
        # Nothing is awaited while this mutex is held. It is reentrant, because a signal handler may use the client.
        self._mutex = threading.RLock()
        # Clients with the same endpoints should not all choose the same standby.
        shuffled = random.sample(seeds, len(seeds))
        self._reports = {address: _Report(Node(runtime, account, address)) for address in shuffled}
        self._turns = itertools.count()
        self._readers: dict[str, tuple[float, list[Node]]] = {}
        """For each read preference: until when its nodes are valid, and those."""
        self._clusters = Clusters()
        self._conflict_at: float | None = None
        self._newest = StatusResponse()
        self._primary: _Report | None = None
        self._has_overview = False
        self._waits: set[Wait] = set()
        self._quiet: set[Wait] = set()
        self._pulsed: set[Node] = set()
        self._is_watching = False
        self._fatal: Error | None = None

    @property
    def system_id(self) -> str:
        return self._clusters.chosen.system_id

    def look_for_move(self) -> None:
        """No error tells a stream that its cluster was fenced, and that another one goes on."""
        if len(self._seeds) > 1:
            self._ask(REFRESH_INTERVAL, only=self._primary)

    def check(self) -> None:
        self._runtime.check()
        if self._fatal:
            raise copy.copy(self._fatal)

    def choose(self, needs_primary: bool, began: float) -> Node | None:
        """The node for a call that began at `began`. None means: ask again soon."""
        self.check()
        now = time.monotonic()
        if conflict_at := self._conflict_at:
            self._raise_conflict(max(began, conflict_at), now)
            self._ask(SEARCH_INTERVAL)
            return None

        primary = self._primary
        if primary and self._has_overview:
            # A former primary may forward calls, and then no error tells of the new one.
            if now > primary.asked_at + REFRESH_INTERVAL:
                self._ask(REFRESH_INTERVAL, only=primary)
            return primary.node

        with self._mutex:
            self._raise_denial(began)
            self._has_overview |= self._has_heard_enough(now)
            others = (report for report in self._reports.values() if self._can_stand_in(report, needs_primary, now))
            chosen = None
            if self._has_overview and not self._conflict_at:
                chosen = self._primary or min(others, key=_Report.follows_archive, default=None)
        self._ask(REFRESH_INTERVAL if chosen else SEARCH_INTERVAL)
        return chosen.node if chosen else None

    def choose_reader(self, preference: str, now: float) -> Node | None:
        """The next of the nodes that a read prefers. Call it after `choose` has found a node."""
        valid_until, nodes = self._readers.get(preference, (-math.inf, []))
        if now >= valid_until:
            with self._mutex:
                nodes = self._preferred(preference, now)
                self._readers[preference] = (now + TICK, nodes)
            self._ask(REFRESH_INTERVAL)
        return nodes[next(self._turns) % len(nodes)] if nodes else None

    def _preferred(self, preference: str, now: float) -> list[Node]:
        standbys = {member.name for member in self._newest.members if member.state == MEMBER_STATE_STREAMING}
        nodes = []
        for address, report in self._reports.items():
            if report.status is None or report.is_silent(now) or now < report.failed_at + REFRESH_INTERVAL:
                continue
            if preference == "endpoints":
                is_preferred = address in self._seeds
            elif report is self._primary:
                is_preferred = preference == "any"
            else:
                is_preferred = report.status.answered_by in standbys
            if is_preferred:
                nodes.append(report.node)
        return nodes

    def is_stand_in(self, node: Node) -> bool:
        """Whether `node` is not the primary, and the client has other nodes to ask."""
        primary = self._primary
        return len(self._reports) > 1 and not (primary and primary.node is node)

    async def readers(self) -> list[Node]:
        """Probes all nodes, and returns those that can answer a read."""
        self._ask(SEARCH_INTERVAL)
        give_up_at = time.monotonic() + SILENCE
        while True:
            now = time.monotonic()
            with self._mutex:
                reports = list(self._reports.values())
                if now >= give_up_at or not any(report.is_asked for report in reports):
                    return [report.node for report in reports if self._can_stand_in(report, False, now)]
            await self._runtime.sleep(SEARCH_INTERVAL)

    async def failed(self, node: Node, error: Error) -> None:
        """Avoids the node until it has answered a probe, and then prefers the others unless it is the primary."""
        with self._mutex:
            report = self._reports.pop(node.address, None)
            if report is None:
                return
            self._reports[node.address] = report
            if self._primary is report:
                self._primary = None

            is_misdirected = False
            if isinstance(error, NotPrimary):
                report.refused_forwarding_at = time.monotonic()
                is_advertised = any(member.address == node.address for member in self._newest.members)
                is_misdirected = not is_advertised or error.metadata.get("primary_address") == node.address
            if "fenced" in error.metadata:
                report.refused_forwarding_at = time.monotonic()
                self._clusters.note_fenced(report.status.system_id if report.status else "")
                self._follow_choice()
            report.status = None
            report.error = error
            report.failed_at = time.monotonic()
            self._readers.clear()

        if is_misdirected:
            # A load balancer or a host name may lead a new connection to the primary.
            await node.disconnect()
        self._ask(SEARCH_INTERVAL)

    def why_none(self) -> Unavailable:
        causes = []
        with self._mutex:
            for address, report in sorted(self._reports.items()):
                if status := report.status:
                    cause = status.fenced or status.not_writable_reason or f"the primary is at {status.primary_address}"
                else:
                    cause = str(report.error or "no answer").removeprefix(f"{address}: ")
                causes.append(f"{address}: {cause}")
        return Unavailable(f"found no primary in time; check the endpoints and TLS ({'; '.join(causes)})")

    def begin(self, wait: Wait) -> None:
        with self._mutex:
            if wait.quiet_in is not None:
                self._quiet.add(wait)
            if wait.quiet_in is None or wait.deadline < time.monotonic() + 2 * PULSE_INTERVAL:
                self._waits.add(wait)
            if not self._is_watching:
                self._is_watching = self._runtime.spawn(self._watch(), partial(setattr, self, "_is_watching", False))

    def end(self, wait: Wait) -> None:
        with self._mutex:
            self._waits.discard(wait)
            self._quiet.discard(wait)

    async def close(self) -> None:
        with self._mutex:
            self._fatal = UsageError("the client is closed; create a new one")
            reports = list(self._reports.values())
        for report in reports:
            await report.node.disconnect(permanently=True)
        await self._runtime.stop()

    def _has_heard_enough(self, now: float) -> bool:
        """The first call waits for the primary, and for the endpoints that may belong to another cluster."""
        addresses = set(self._seeds)
        if self._clusters.chosen.is_live():
            addresses -= {member.address for member in self._newest.members}
        if self._primary is None:
            addresses.add(self._newest.primary_address)
        awaited = [report for address, report in self._reports.items() if address in addresses]
        return all(report.status or report.error or report.is_silent(now) for report in awaited)

    def _can_stand_in(self, report: _Report, needs_primary: bool, now: float) -> bool:
        if report.status is None or report.is_silent(now):
            return False
        if needs_primary and report.follows_archive() and len(self._seeds) > 1:
            return False
        if needs_primary:
            return now > report.refused_forwarding_at + REFRESH_INTERVAL

        delayed = {member.name for member in report.status.members if member.state == MEMBER_STATE_DELAYED}
        return not self._discover or report.status.answered_by not in delayed

    def _raise_denial(self, began: float) -> None:
        """Waiting does not help if, since the call began, some node has refused the client and none has admitted it."""
        reports = self._reports.values()
        if all(report.error and report.answered_at >= began for report in reports):
            for report in reports:
                if isinstance(report.error, Refused):
                    raise copy.copy(report.error)

    def _ask(self, interval: float, only: _Report | None = None) -> None:
        now = time.monotonic()
        inline = []
        with self._mutex:
            for report in [only] if only else self._reports.values():
                if not report.is_asked and now >= report.asked_at + interval and not self._fatal:
                    forget = partial(setattr, report, "is_asked", False)
                    report.is_asked = self._runtime.spawn(self._probe(report, PROBE_TIMEOUT), forget)
                    report.asked_at = now
                    if not report.is_asked:
                        inline.append(report)

        for report in inline:
            finish(self._probe(report, INLINE_PROBE_TIMEOUT))

    async def _probe(self, report: _Report, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        status = error = None
        try:
            status = await report.node.attempt(
                Lane.URGENT, lambda via, headers: via.call("Cluster/Status", b"", headers, deadline), deadline
            )
        except Error as failure:
            error = failure

        with self._mutex:
            report.is_asked = False
            report.answered_at = time.monotonic()
            report.valid_at = report.asked_at
            report.error = error or self._check_cluster(report.node.address, status)
            report.status = None if report.error else status
            removed = self._learn(report)
        for node in removed:
            await node.disconnect(permanently=True)
        await self._abandon_overdue()

    def _check_cluster(self, address: str, status: StatusResponse | None) -> Error | None:
        if not status or not status.system_id:
            return Unavailable("the node belongs to no cluster yet")

        # A stranger may have taken the address of a member.
        if address in self._seeds or status.system_id == self.system_id:
            self._clusters.note(address, status)
            self._follow_choice()
        if status.system_id == self.system_id:
            return None
        return Unavailable(f"{address} belongs to cluster {status.system_id}, not to {self.system_id}")

    def _follow_choice(self) -> None:
        """Forgets what is known about another cluster than the chosen one."""
        self._conflict_at = (self._conflict_at or time.monotonic()) if self._clusters.conflict else None
        if self._newest.system_id in ("", self.system_id):
            return

        self._newest = StatusResponse()
        self._primary = None
        self._readers.clear()
        for report in self._reports.values():
            report.status = None

    def _raise_conflict(self, since: float, now: float) -> None:
        """Waits for new answers, because one cluster may have been fenced since its last one."""
        with self._mutex:
            is_current = all(report.valid_at >= since or report.is_silent(now) for report in self._reports.values())
            if not is_current:
                return
            self._clusters.forget_writable_before(since)
            if self._clusters.conflict:
                raise WrongCluster(f"{self._clusters.conflict}; give endpoints of one cluster")

    def _learn(self, report: _Report) -> list[Node]:
        """Updates the primary and the members. Returns the nodes that are no longer members."""
        status = report.status
        if status is None or self._fatal or self._reports.get(report.node.address) is not report:
            return []
        if (status.timeline, status.generation) >= (self._newest.timeline, self._newest.generation):
            self._newest = status

        # The primary may answer at two addresses, and calls stay with the first.
        candidates = (self._primary, report)
        self._primary = next((known for known in candidates if known and self._is_primary(known.status)), None)

        if not self._discover:
            return []
        addresses = {*self._seeds, *(member.address for member in self._newest.members if member.address)}
        if self._primary:
            addresses.add(self._primary.node.address)
        for address in addresses - self._reports.keys():
            self._reports[address] = _Report(Node(self._runtime, self._account, address))
        return [self._reports.pop(address).node for address in self._reports.keys() - addresses]

    def _is_primary(self, status: StatusResponse | None) -> bool:
        if status is None or status.timeline < self._newest.timeline or status.HasField("election"):
            return False
        return not status.fenced and status.primary.lower() == status.answered_by.lower()

    async def _watch(self) -> None:
        idle_ticks = 0
        swept_at = -math.inf
        stopped = self._runtime.event()
        while not self._fatal:
            await self._runtime.wait(stopped, TICK)
            with self._mutex:
                waits = list(self._waits)
                idle_ticks = 0 if waits or self._quiet else idle_ticks + 1
                if idle_ticks > IDLE_TICKS_MAX:
                    self._is_watching = False
                    return

            now = time.monotonic()
            for wait in waits:
                if now >= wait.deadline:
                    # An interrupt may have kept the caller from ending its wait.
                    self.end(wait)
                    if wait.cancel:
                        wait.cancel()

            if now >= swept_at + PULSE_INTERVAL:
                swept_at = now
                self._sweep_quiet(now)

            primary = self._primary
            is_confirmed = primary and now < primary.answered_at + ROLE_VALID
            if not is_confirmed and self._overdue(now):
                self._ask(SEARCH_INTERVAL)

    def _sweep_quiet(self, now: float) -> None:
        """There may be thousands of quiet streams, so each tick looks only at those whose deadline is near."""
        system_id = self.system_id
        with self._mutex:
            waits = list(self._quiet)
            self._waits.update(wait for wait in waits if wait.deadline < now + 2 * PULSE_INTERVAL)
            self._pulsed = {wait.node for wait in waits}
            reports = [report for report in self._reports.values() if report.node in self._pulsed]

        for wait in waits:
            if wait.quiet_in != system_id and now >= wait.overdue_at and wait.cancel:
                wait.cancel()
        for report in reports:
            self._ask(TICK, only=report)
        if waits:
            self.look_for_move()

    def _overdue(self, now: float) -> list[Wait]:
        with self._mutex:
            waits = [wait for wait in list(self._waits) if now >= wait.overdue_at and wait.quiet_in is None]
            late = [report for report in self._reports.values() if report.is_asked and report.node in self._pulsed]
        return waits + [Wait(report.node, 0, math.inf) for report in late if now > report.asked_at + PULSE_TIME]

    async def _abandon_overdue(self) -> None:
        now = time.monotonic()
        with self._mutex:
            primary = self._primary
            silent = {report.node for report in self._reports.values() if report.is_silent(now)}
            waits = [wait for wait in self._overdue(now) if (wait.node in silent if wait.is_replica else primary)]
        for node in {wait.node for wait in waits} - {primary and primary.node}:
            await node.disconnect()

"""Chooses among the clusters that the endpoints lead to.

A client passes over a cluster only if that is not live, and another one continues its data. A cluster is not live if it
is fenced, or if only a standby of its archive has answered. Silence is no reason, because the other cluster may be a
drill. Two clusters that remain are a conflict.
"""

import math
import time
from dataclasses import dataclass

from ..v1.cluster_pb2 import StatusResponse

CLUSTERS_MAX = 64
WRITABLE_VALID = 2.0
"""For this time, a primary that accepts writes outweighs the word of a successor, or of a member that is behind."""


@dataclass(eq=False)
class Cluster:
    system_id: str = ""
    address: str = ""
    """Where it has answered first."""
    has_members: bool = False
    succeeds: tuple[str, ...] = ()
    replaces: str = ""
    is_fenced: bool = False
    generation: int = 0
    """The highest one of a status that has decided `is_fenced`."""
    writable_at: float = -math.inf

    def is_live(self) -> bool:
        return self.has_members and not self.is_fenced

    def was_just_writable(self) -> bool:
        return time.monotonic() < self.writable_at + WRITABLE_VALID

    def yields_to(self, other: "Cluster") -> bool:
        """A live ancestor counts, too, because an operator may return to it."""
        is_ancestor = other.system_id in self.succeeds
        return not self.is_live() and (self.system_id in other.succeeds or (is_ancestor and other.is_live()))

    def note(self, status: StatusResponse) -> None:
        is_member = not status.HasField("recovery")
        if is_member or not self.has_members:
            self.has_members = is_member
            self.succeeds = tuple(status.succeeds)
            self.replaces = status.replaces

        # A member may not know of the fence yet, so only a primary that accepts writes shows that there is none.
        is_current = status.generation >= self.generation
        if status.fenced and (is_current or not self.was_just_writable()):
            self.is_fenced = True
            self.generation = max(self.generation, status.generation)
        elif is_current and status.writable and status.primary.lower() == status.answered_by.lower():
            self.is_fenced = False
            self.generation = status.generation
            self.writable_at = time.monotonic()


class Clusters:
    def __init__(self) -> None:
        self._known: dict[str, Cluster] = {}
        self.chosen = Cluster()
        self.conflict = ""

    def note(self, address: str, status: StatusResponse) -> None:
        if status.system_id not in self._known and len(self._known) == CLUSTERS_MAX:
            del self._known[next(known for known in self._known if known != self.chosen.system_id)]
        self._known.setdefault(status.system_id, Cluster(status.system_id, address)).note(status)
        self._choose()

    def note_fenced(self, system_id: str) -> None:
        if cluster := self._known.get(system_id):
            cluster.is_fenced = True
            self._choose()

    def forget_writable_before(self, asked_at: float) -> None:
        """All nodes were asked at `asked_at`, so a primary that has said nothing since then outweighs no successor."""
        for cluster in self._known.values():
            if cluster.writable_at < asked_at:
                cluster.writable_at = -math.inf
        self._choose()

    def _choose(self) -> None:
        known = self._known.values()
        replaced = {cluster.replaces for cluster in known}
        for cluster in known:
            cluster.is_fenced |= cluster.system_id in replaced and not cluster.was_just_writable()

        remaining = [cluster for cluster in known if not any(cluster.yields_to(other) for other in known)]
        if remaining and self.chosen not in remaining:
            self.chosen = remaining[0]

        conflicts = (
            f"{other.address} belongs to cluster {other.system_id}, not to {self.chosen.system_id}"
            for other in remaining
            if other is not self.chosen
        )
        self.conflict = next(conflicts, "")

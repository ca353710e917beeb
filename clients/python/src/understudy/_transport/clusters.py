"""Chooses among the clusters that the endpoints lead to.

A client moves on only from a cluster that is not live: one that has said that it is fenced, or of which only a standby
of the archive has answered. Silence is no reason, because the other cluster may be a drill. Two live clusters are a
conflict until one of them is fenced.
"""

from dataclasses import dataclass

from ..v1.cluster_pb2 import StatusResponse

CLUSTERS_MAX = 64


@dataclass(eq=False)
class Cluster:
    system_id: str = ""
    member: str = ""
    """Where a member has answered first."""
    timeline: int = -1
    is_fenced: bool = False
    generation: int = 0
    """That of the status which has decided `is_fenced`."""

    def is_live(self) -> bool:
        return bool(self.member) and not self.is_fenced

    def note(self, address: str, status: StatusResponse) -> None:
        self.timeline = max(self.timeline, status.timeline)
        if status.HasField("recovery"):
            return
        self.member = self.member or address

        # A member may not know of the fence yet, so only a primary that accepts writes shows that there is none.
        accepts_writes = status.writable and status.primary.lower() == status.answered_by.lower()
        if (status.fenced or accepts_writes) and status.generation >= self.generation:
            self.is_fenced = bool(status.fenced)
            self.generation = status.generation


class Clusters:
    def __init__(self) -> None:
        self._known: dict[str, Cluster] = {}
        self.chosen = Cluster()
        self.conflict = ""

    def note(self, address: str, status: StatusResponse) -> None:
        if status.system_id not in self._known and len(self._known) == CLUSTERS_MAX:
            del self._known[next(known for known in self._known if known != self.chosen.system_id)]
        self._known.setdefault(status.system_id, Cluster(status.system_id)).note(address, status)
        self._choose()

    def note_fenced(self, system_id: str) -> None:
        if cluster := self._known.get(system_id):
            cluster.is_fenced = True
            self._choose()

    def _choose(self) -> None:
        known = self._known.values()
        if not self.chosen.is_live():
            # Without a live cluster, the one with the latest timeline has the newest data.
            self.chosen = max(self.chosen, *known, key=lambda cluster: (cluster.is_live(), cluster.timeline))

        conflicts = (
            f"{other.member} belongs to cluster {other.system_id}, not to {self.chosen.system_id}"
            for other in known
            if other.is_live() and other is not self.chosen
        )
        self.conflict = next(conflicts, "")

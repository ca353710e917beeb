"""The pause after a conflict of `transact`.

A transaction pauses for about one run of each that has had its first conflict earlier. So the oldest loser of a client
goes first, and none waits for all later ones.
"""

import itertools
import random

JITTER_MIN = 0.002
LOSSES_MAX = 16
"""The first in line competes with those of other clients. Each conflict that it loses adds a run to its pause."""
PAUSE_MAX = 0.25


class Contention:
    """It has no mutex, because a lost update only changes a pause."""

    def __init__(self) -> None:
        self._tickets = itertools.count()
        self._waiting: dict[int, int] = {}
        """For each ticket, the conflicts that it has lost as the first in line."""

    def join(self) -> int:
        """Returns the ticket of a transaction that has met its first conflict."""
        ticket = next(self._tickets)
        self._waiting[ticket] = 0
        return ticket

    def leave(self, ticket: int) -> None:
        self._waiting.pop(ticket, None)

    def pause(self, ticket: int, run_time: float) -> float:
        ahead = sum(other < ticket for other in list(self._waiting))
        losses = self._waiting[ticket]
        self._waiting[ticket] = min(losses + (ahead == 0), LOSSES_MAX)
        jitter = min(max(losses * run_time, JITTER_MIN), PAUSE_MAX)
        return random.uniform(0, jitter) + min(ahead * run_time, PAUSE_MAX) * random.uniform(0.5, 1)

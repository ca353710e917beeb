"""The pause after a conflict of `transact`.

A transaction pauses for about one run of each that has had its first conflict earlier. So the oldest loser of a client
goes first, and none waits for all later ones.
"""

import itertools
import random

JITTER_MAX = 0.002
"""For the first in line, which may compete with the first of another client."""
PAUSE_MAX = 0.25


class Contention:
    """It has no mutex, because a lost update only changes a pause."""

    def __init__(self) -> None:
        self._tickets = itertools.count()
        self._waiting: set[int] = set()

    def join(self) -> int:
        """Returns the ticket of a transaction that has met its first conflict."""
        ticket = next(self._tickets)
        self._waiting.add(ticket)
        return ticket

    def leave(self, ticket: int) -> None:
        self._waiting.discard(ticket)

    def pause(self, ticket: int, run_time: float) -> float:
        ahead = sum(other < ticket for other in list(self._waiting))
        return random.uniform(0, JITTER_MAX) + min(ahead * run_time, PAUSE_MAX) * random.uniform(0.5, 1)

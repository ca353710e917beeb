"""The pause after a conflict of `transact`.

All transactions of a client share one window, which grows while their reruns fail, and shrinks while they succeed.
With a window of its own, a loser would pause for much longer than each newcomer. Here it pauses less with each
conflict.
"""

import math
import random
import time

WINDOW_MIN = 0.002
WINDOW_MAX = 0.25
FORGET_TIME = 2.0
"""The window begins again after this time without a conflict."""


class Contention:
    """It has no mutex, because a lost update only changes a pause."""

    def __init__(self) -> None:
        self._window = WINDOW_MIN
        self._conflict_at = -math.inf

    def pause_after(self, runs: int) -> float:
        """Notes that the last of `runs` has met a conflict, and returns a random pause."""
        now = time.monotonic()
        window = self._window if now < self._conflict_at + FORGET_TIME else WINDOW_MIN
        self._window = min(window * 1.5, WINDOW_MAX) if runs > 1 else window
        self._conflict_at = now
        return random.uniform(0, max(self._window / runs, WINDOW_MIN))

    def ease(self) -> None:
        """Notes that a rerun has succeeded. A first run may have nothing to do with the contended keys."""
        self._window = max(self._window / 2, WINDOW_MIN)

"""The check of the writer's commits can fail."""

import pytest
from writer import Write, check_writes, longest_gap_seconds

WRITES = [Write(0, 1.0, None), Write(1, 2.0, "unknown"), Write(2, 4.0, None)]


def test_a_lost_commit_is_found():
    with pytest.raises(AssertionError, match=r"lost: \[2\]"):
        check_writes("db", WRITES, {"db/0": "0", "db/count": "1"})


def test_a_commit_that_took_effect_twice_is_found():
    with pytest.raises(AssertionError, match="2 commits took effect 3 times"):
        check_writes("db", WRITES, {"db/0": "0", "db/2": "2", "db/count": "3"})


def test_a_failed_write_does_not_end_a_gap():
    assert longest_gap_seconds(WRITES) == 3.0

"""Runs `understudy-writer` against the Service of a release, and compares what it was told with the data."""

import json
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from commands import start, until
from release import Release

USER = "shop"


class Write(NamedTuple):
    number: int
    seconds: float
    error: str | None


class Writer:
    def __init__(self, release: Release) -> None:
        self.prefix = release.name
        self.process = start(
            "understudy-writer",
            f"--endpoint={release.endpoint}",
            f"--ca={release.ca}",
            f"--user={USER}",
            f"--password-file={release.password_file(USER)}",
            f"--prefix={self.prefix}",
            log=f"writer-{self.prefix}",
        )

    def writes(self) -> list[Write]:
        output = Path(f"writer-{self.prefix}.log").read_text()
        assert self.process.poll() is None, f"the writer has ended: {output[-1000:]}"
        return [Write(**json.loads(line)) for line in output.split("\n")[:-1]]

    def wait_acknowledged(self) -> list[Write]:
        """Returns all writes up to a new one that was acknowledged."""
        earlier = len(self.writes())

        def check() -> list[Write]:
            writes = self.writes()
            return writes if len(writes) > earlier and not writes[-1].error else []

        return until("an acknowledged write", check)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()


def check_writes(prefix: str, writes: list[Write], keys: dict[str, str]) -> None:
    """`keys` was read at one position, after the writes."""
    lost = [it.number for it in writes if not it.error and keys.get(f"{prefix}/{it.number}") != str(it.number)]
    assert not lost, f"acknowledged commits are lost: {lost}"

    present = sum(key.startswith(f"{prefix}/") for key in keys) - 1
    applied = int(keys[f"{prefix}/count"])
    assert applied == present, f"{present} commits took effect {applied} times"


def longest_gap_seconds(writes: list[Write]) -> float:
    return max(after - before for before, after in pairwise(it.seconds for it in writes if not it.error))

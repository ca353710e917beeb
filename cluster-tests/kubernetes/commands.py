"""Runs commands, and waits for conditions."""

import json
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

DOCKER = Path(__file__).resolve().parents[2] / "docker"
CHART = DOCKER / "chart"
# The directory of the box with the server and the chart of the last release.
RELEASED = "released"
WAIT_SECONDS_MAX = 300

T = TypeVar("T")


class CommandError(Exception):
    pass


def run(*command: str | Path, stdin: str = "", env: dict[str, str] | None = None) -> str:
    """Returns the standard output."""
    done = subprocess.run(command, input=stdin, env=env, capture_output=True, text=True, timeout=3 * WAIT_SECONDS_MAX)
    if done.returncode != 0:
        raise CommandError(f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def refusal(action: Callable[[], object]) -> str:
    """Returns the error of a command that must fail."""
    try:
        action()
    except CommandError as error:
        return str(error)
    raise AssertionError("a command that must fail has succeeded")


def start(*command: str, log: str = "", env: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
    """Starts a process that ends with the box."""
    with open(f"{log or command[0]}.log", "ab") as file:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=env)


def until(what: str, check: Callable[[], T]) -> T:
    """Waits until `check` returns a true value. Its commands may fail meanwhile."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    last_error = None
    while time.monotonic() < deadline:
        try:
            if found := check():
                return found
        except CommandError as error:
            last_error = error
        time.sleep(1)
    raise TimeoutError(f"timed out after {WAIT_SECONDS_MAX} s waiting for {what}") from last_error


def kubectl(*arguments: str, stdin: str = "") -> str:
    return run("kubectl", *arguments, stdin=stdin)


def get(*arguments: str) -> Any:
    return json.loads(kubectl("get", *arguments, "--output=json"))

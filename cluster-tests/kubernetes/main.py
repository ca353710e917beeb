"""Installs the chart on a real Kubernetes, and puts it through the life of a cluster while a client writes.

The test fails if an acknowledged commit is lost, or if a write fails in a planned step.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import node
from commands import DOCKER, RELEASED, run
from scenario import SHORT, STEPS, Scenario

SCRIPT = Path(__file__).resolve()


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask kubernetes", description=__doc__)
    parser.add_argument("--short", action="store_true", help="only install, kill and upgrade, with a DNS cache of 2 s")
    parser.add_argument("--steps", nargs="+", choices=STEPS, metavar="STEP", help=f"some of: {', '.join(STEPS)}")
    parser.add_argument("--server", required=True, help="the binary to test; the task gives a default")
    parser.add_argument("--released-server", help="the binary of the last release; the task gives a default")
    parser.add_argument("--writer", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--tools", required=True, help=argparse.SUPPRESS)

    options = parser.parse_args()
    options.steps = options.steps or (SHORT if options.short else list(STEPS))
    if "upgrade-last-release" in options.steps and not options.released_server:
        parser.error("the step upgrade-last-release needs --released-server")
    return options


def copy_last_release(server: str, target: Path) -> None:
    target.mkdir()
    shutil.copy(server, target / "understudy")

    commit = (DOCKER.parent / "released/commits.txt").read_text().split()[-1]
    run("git", "-C", DOCKER, "archive", f"--output={target}/chart.tgz", commit, "chart")


def run_in_box(options: argparse.Namespace) -> int:
    if Path("/sys/fs/cgroup/cgroup.controllers").exists():
        sys.exit("this test needs cgroup v1 or the hybrid hierarchy: boot with systemd.unified_cgroup_hierarchy=0")

    state = Path(tempfile.mkdtemp(prefix="understudy-kubernetes-"))
    (state / "bin").mkdir()
    shutil.copy(options.server, state / "bin/understudy")
    shutil.copy(options.writer, state / "bin/understudy-writer")
    if options.released_server:
        copy_last_release(options.released_server, state / RELEASED)

    box = ["setpriv", "--pdeathsig", "TERM", str(SCRIPT.with_name("box.sh")), str(state)]
    env = {"PATH": f"{state}/bin:{options.tools}:{os.environ['PATH']}"}
    try:
        code = subprocess.run([*box, sys.executable, "-Bu", SCRIPT, *sys.argv[1:]], env=env).returncode
    finally:
        for large in ("bin", "var/lib", RELEASED):
            shutil.rmtree(state / large, ignore_errors=True)

    if code == 0:
        shutil.rmtree(state)
    else:
        print(f"FAILED; the logs are in {state}", file=sys.stderr)
    return code


def run_steps(options: argparse.Namespace) -> None:
    began = time.monotonic()
    # kubeadm configures 30 s.
    store = node.start_kubernetes(dns_ttl_seconds=2 if options.short else 30)
    print(f"Kubernetes runs on Understudy after {time.monotonic() - began:.0f} s")

    try:
        Scenario(store, {"minReadySeconds": 2} if options.short else {}).run(options.steps)
    except Exception:
        subprocess.run("kubectl get pods --output=wide; kubectl events >events.log", shell=True, timeout=60)
        raise
    print(f"passed in {time.monotonic() - began:.0f} s: no acknowledged commit is lost")


if __name__ == "__main__":
    if "IN_BOX" in os.environ and os.getppid() == 1:
        run_steps(parse_options())
    else:
        sys.exit(run_in_box(parse_options()))

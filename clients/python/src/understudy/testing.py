"""Temporary clusters on loopback, for the tests of applications."""

import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from typing_extensions import Self

from . import Client, Security, Unavailable
from . import _isolation as isolation
from .v1 import cluster_pb2

_WAIT_MAX = 60.0
_POLL = 0.05
_GUARD = 'read -r line; kill -KILL "$1"; sleep 1; rm -rf -- "$2"'
"""Removes a server and its data when the input ends, which happens however the owner dies."""


class Cluster:
    """Starts the nodes `n1`, `n2` and so on, and waits until they are ready. `close` removes them and their data.

    `binary` defaults to `UNDERSTUDY_BIN`, or else `understudy` in `PATH`. Each server gets `flags`, in which `{name}`
    stands for its name. `security` is for the clients.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        binary: str | Path | None = None,
        flags: Iterable[str] = (),
        security: Security | None = None,
    ) -> None:
        wanted = str(binary or os.environ.get("UNDERSTUDY_BIN") or "understudy")
        found = shutil.which(wanted)
        if found is None:
            raise FileNotFoundError(f"cannot find the binary {wanted}; add it to PATH, or set UNDERSTUDY_BIN")
        if nodes < 1:
            raise ValueError("a cluster needs at least one node")

        self.binary = os.path.abspath(found)
        self._flags = list(flags)
        self._security = security or Security()
        self._servers: dict[str, subprocess.Popen[bytes]] = {}
        self._guards: dict[str, subprocess.Popen[bytes]] = {}
        self._frozen: set[str] = set()
        self._cleanup = ExitStack()
        try:
            self.directory = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="understudy-")))
            self.addresses = {f"n{number + 1}": self._reserve_address() for number in range(nodes)}
            self._peers = {name: self._reserve_address() for name in self.addresses}
            self.endpoints = ",".join(self.addresses.values())
            isolation.temporary_addresses.update(self.addresses.values())
            self._cleanup.callback(isolation.temporary_addresses.difference_update, self.addresses.values())
            self.heal()
        except BaseException:
            self.close()
            raise

    def client(self, **options: Any) -> Client:
        """A new client, which is closed with the cluster."""
        options.setdefault("security", self._security)
        return self._cleanup.enter_context(Client(self.endpoints, **options))

    def primary(self) -> str:
        """Waits until a primary accepts writes and all running nodes follow it. Returns its name."""
        deadline = time.monotonic() + _WAIT_MAX
        with Client(self.endpoints, security=self._security, timeout=2) as observer:
            while time.monotonic() < deadline and all(server.poll() is None for server in self._servers.values()):
                with suppress(Unavailable):
                    status = observer.status()
                    if self._is_settled(status):
                        return status.primary
                time.sleep(_POLL)

        logs = [f"{log.name}:\n{log.read_text(errors='replace')[-2000:]}" for log in self.directory.glob("*.log")]
        raise RuntimeError("\n".join(["a server has exited, or the cluster did not become ready", *logs]))

    def kill_primary(self) -> str:
        """Kills the primary with SIGKILL, and returns its name without waiting for the failover."""
        name = self.primary()
        self.kill(name)
        return name

    def freeze_primary(self) -> str:
        """Stops the primary with SIGSTOP, so that its connections stay open and silent. Returns its name."""
        name = self.primary()
        self._servers[name].send_signal(signal.SIGSTOP)
        self._frozen.add(name)
        return name

    def kill(self, name: str) -> None:
        server = self._servers.pop(name)
        server.kill()
        if guard := self._guards.pop(name, None):
            with guard:
                guard.kill()
                guard.wait()
        server.wait()
        self._frozen.discard(name)

    def heal(self) -> None:
        """Starts the killed nodes, thaws the frozen ones, and waits until the cluster is ready."""
        while self._frozen:
            self._servers[self._frozen.pop()].send_signal(signal.SIGCONT)
        for name in self.addresses:
            if name not in self._servers:
                self._start(name)
        self.primary()

    def close(self) -> None:
        for name in list(self._servers):
            self.kill(name)
        self._cleanup.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _reserve_address(self) -> str:
        """A socket that is bound but does not listen keeps the port for a server, also while that server is down."""
        holder = self._cleanup.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{holder.getsockname()[1]}"

    def _start(self, name: str) -> None:
        # Settings in the environment give way to the caller's flags.
        environment = {key: value for key, value in os.environ.items() if not key.startswith("UNDERSTUDY_")}
        environment.update(
            UNDERSTUDY_NAME=name,
            UNDERSTUDY_DATA_DIR=str(self.directory / name),
            UNDERSTUDY_LISTEN=self.addresses[name],
            UNDERSTUDY_PEER_LISTEN=self._peers[name],
            UNDERSTUDY_INITIAL_CLUSTER=",".join(f"{peer}={address}" for peer, address in self._peers.items()),
            UNDERSTUDY_MEMORY="512MiB",
        )
        command = [self.binary, "server", *(flag.replace("{name}", name) for flag in self._flags)]
        with (self.directory / f"{name}.log").open("ab") as log:
            self._servers[name] = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
            # In its own session, the guard survives a signal to the owner's process group.
            guard = ["/bin/sh", "-c", _GUARD, "guard", str(self._servers[name].pid), str(self.directory)]
            self._guards[name] = subprocess.Popen(
                guard, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True
            )

    def _is_settled(self, status: cluster_pb2.StatusResponse) -> bool:
        running = self._servers.keys() - self._frozen
        streaming = {member.name for member in status.members if member.state == cluster_pb2.MEMBER_STATE_STREAMING}
        if not status.writable or status.primary not in running or not running <= {status.primary, *streaming}:
            return False

        # A standby can take over only once it is on the sync list.
        is_complete = len(running) == len(self.addresses) >= 3
        return not is_complete or status.failover_off or status.tolerates_for_writes > 0

"""PostgreSQL and Redis on loopback, each as a primary with two standbys."""

import os
import secrets
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

NOBODY = 65_534
POSTGRES_SETTINGS = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
synchronous_standby_names = 'ANY 1 (*)'
plan_cache_mode = force_generic_plan
max_connections = 200
max_wal_size = 2GB
checkpoint_timeout = 1h
jit = off
"""


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        return str(holder.getsockname()[1])


@contextmanager
def postgres(binary: Path) -> Iterator[str]:
    """Yields the URL of the primary. PostgreSQL does not run as root, so root runs it as `nobody`."""
    user = NOBODY if os.geteuid() == 0 else None
    password = secrets.token_hex(8)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as servers:

        def run(tool: str, *flags: str) -> None:
            command = [str(binary.with_name(tool)), *flags]
            environment = {"PGPASSWORD": password}
            subprocess.run(command, check=True, cwd=folder, env=environment, user=user, stdout=subprocess.DEVNULL)

        def start(name: str, port: str) -> None:
            servers.callback(run, "pg_ctl", "stop", "--mode=immediate", "--pgdata", name)
            run("pg_ctl", "start", "--pgdata", name, f"--options=-p {port}", "--log", f"{name}.log")

        Path(folder, "password").write_text(password)
        if user:
            shutil.chown(folder, user)
        run("initdb", "--username=bench", "--auth=md5", "--pwfile=password", "--locale=C", "--no-sync", "primary")
        Path(folder, "primary/postgresql.auto.conf").write_text(POSTGRES_SETTINGS)
        port = free_port()
        start("primary", port)
        for name in ("standby1", "standby2"):
            source = f"--dbname=host=127.0.0.1 port={port} user=bench"
            run("pg_basebackup", source, "--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--pgdata", name)
            start(name, free_port())
        yield f"postgresql://bench:{password}@127.0.0.1:{port}/postgres"


@contextmanager
def redis(binary: Path) -> Iterator[str]:
    """Yields the URL of the primary. Each server syncs its log before it answers."""
    password = secrets.token_hex(8)
    ports = [free_port() for _ in range(3)]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as servers:
        for port in ports:
            settings = [f"port {port}", "bind 127.0.0.1", "appendonly yes", "appendfsync always", 'save ""']
            settings += [f"requirepass {password}", f"masterauth {password}", "repl-diskless-sync-delay 0"]
            if port != ports[0]:
                settings.append(f"replicaof 127.0.0.1 {ports[0]}")
            home = Path(folder, port)
            home.mkdir()
            (home / "redis.conf").write_text("\n".join(settings))
            server = subprocess.Popen([binary, "redis.conf"], cwd=home, stdout=subprocess.DEVNULL)
            servers.enter_context(server)
            servers.callback(server.kill)
            while server.poll() is None and not is_listening(port):
                time.sleep(0.05)
        yield f"redis://:{password}@127.0.0.1:{ports[0]}"


def is_listening(port: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(port))) == 0

"""The steps of the test. Each one begins and ends with a healthy release."""

import json
import os
import secrets
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from urllib.request import urlopen

import images
import node
from commands import kubectl, run, start, until
from release import Release, evict, keep_logs
from writer import USER, Writer, check_writes, longest_gap_seconds

REPOSITORY = "s3://backups/db"


class Scenario:
    def __init__(self, store: node.Store) -> None:
        began = time.monotonic()
        self.store = store
        self.common_values = {
            "auth": {"users": {USER: {"roles": ["readwrite"]}, "reports": {"roles": ["readonly"]}}},
            "resources": {"limits": {"memory": "1Gi"}},
            "s3": start_minio(),
        }
        self.release = Release("db", dict(self.common_values))
        self.release.install()
        self.writer = Writer(self.release)

        assert self.release.status()["access_enabled"]
        run("helm", "test", "db")
        self.follow_notes()
        self.check_services()
        print(f"the chart is installed and tested after {time.monotonic() - began:.0f} s")

    def follow_notes(self) -> None:
        notes = run("helm", "get", "notes", "db").splitlines()
        commands = [line for line in notes if line.startswith("  ") and not line.startswith("  helm")]
        run("bash", "-ec", "\n".join(["trap 'kill $(jobs -p)' EXIT", *commands]))
        assert self.release.ask("get", "greeting") == "hello"

    def check_services(self) -> None:
        tls = ssl.create_default_context(cafile=self.release.ca)
        for service, rest, expected in [
            ("etcd", "2379/version", b"etcdserver"),
            ("console", "7480/console/", b"<html"),
        ]:
            with urlopen(f"https://db-{service}.default.svc.cluster.local:{rest}", context=tls, timeout=30) as answer:
                assert expected in answer.read()

    def run(self, names: list[str]) -> None:
        print(f"{'step':<22} planned  seconds  acknowledged  failed  longest gap")
        errors = {name: self.run_step(name) for name in names}
        unexpected = {name: failed[0] for name, failed in errors.items() if failed and STEPS[name].is_planned}
        assert not unexpected, f"writes have failed in planned steps: {unexpected}"

    def run_step(self, name: str) -> list[str]:
        """Returns the errors of the writes during the step."""
        step = STEPS[name]
        writer = self.writer
        release = self.release
        first = writer.wait_acknowledged()[-1]
        keep_logs()

        step.action(self)
        release.wait_healthy()
        writes = writer.wait_acknowledged()
        check_writes(writer.prefix, writes, release.keys())

        during = writes[first.number :]
        errors = [write.error for write in during if write.error]
        print(
            f"{name:<22} {'yes' if step.is_planned else 'no':<7} {during[-1].seconds - first.seconds:8.0f}"
            f" {len(during) - len(errors):13} {len(errors):7} {longest_gap_seconds(during):10.2f} s"
        )
        if self.release is not release:
            writer.stop()
            release.uninstall()
        return errors

    def primary(self) -> str:
        return str(self.release.status()["primary"])

    def kill_primary(self) -> None:
        container = self.release.pods()[self.primary()]["status"]["containerStatuses"][0]["containerID"]
        run("ctr", "--namespace=k8s.io", "tasks", "kill", "--all", "--signal=KILL", container.split("/")[-1])
        until("a new container", lambda: container not in self.release.containers())

    def delete_primary(self) -> None:
        kubectl("delete", "pod", self.primary())

    def evict_primary(self) -> None:
        primary = self.primary()
        other = max(self.release.pods().keys() - {primary})
        until("the eviction", lambda: evict(primary))
        assert not evict(other), "the disruption budget allows two evictions at once"

    def upgrade(self) -> None:
        certificate = self.release.secret("tls", "tls.crt")
        self.release.upgrade(image={"tag": images.NEXT_TAG})

        assert self.release.secret("tls", "tls.crt") == certificate
        for name, pod in self.release.pods().items():
            assert pod["spec"]["containers"][0]["image"].endswith(images.NEXT_TAG) != ("witness" in name), name

    def reconfigure(self) -> None:
        before = self.release.containers()
        self.release.upgrade(clusterSettings={"sync_mode": "required"}, tls={"extraHosts": ["db.example"]})
        assert "DNS:db.example" in run("openssl", "x509", "-text", stdin=self.release.secret("tls", "tls.crt"))
        assert self.release.secret("tls", "ca.crt") == self.release.ca.read_text()
        assert self.release.ask("config", "get", "sync_mode").strip() == "required"

        password = secrets.token_hex(16)
        kubectl("patch", "secret/db-user-reports", "--patch", json.dumps({"stringData": {"password": password}}))
        self.release.rollback()
        assert self.release.secret("user-reports", "password") == password
        assert self.release.ask("config", "get", "sync_mode").strip() == "preferred"
        assert self.release.containers() == before, "a cluster setting has restarted a pod"

    def scale(self, replicas: int) -> None:
        before = self.release.containers()
        self.release.upgrade(replicas=replicas)
        assert len(before & self.release.containers()) == min(len(before), replicas), "scaling has restarted a pod"

    def delete_volume(self, number: int) -> None:
        pod = f"{self.release.name}-{number}"
        old_id = self.release.node_ids()[pod]
        kubectl("delete", f"pvc/data-{pod}", f"pod/{pod}")
        until(f"a new node id for {pod}", lambda: self.release.node_ids().get(pod, old_id) != old_id)

    def kill_store(self) -> None:
        before = self.release.containers()
        self.store.kill_primary()
        kubectl("create", "configmap", f"after-failover-{secrets.token_hex(4)}")
        assert self.release.containers() == before

    def delete_all_pods(self) -> None:
        kubectl("delete", "pods", self.release.selector)

    def reinstall(self) -> None:
        ca = self.release.ca.read_text()
        self.release.uninstall()
        self.release.install()
        assert self.release.ca.read_text() == ca

    def back_up(self) -> None:
        self.release.upgrade(backup={"url": REPOSITORY}, clusterSettings={"archive_timeout": "5s"})
        until("a backup", lambda: list(Path("/var/lib/minio/backups").glob("db/*/backups/*.json")))

    def restore(self) -> None:
        """The later steps run on the copy, which has two nodes, a witness, and a separate certificate for clients."""
        writes = self.writer.wait_acknowledged()
        end = max(member["flush_lsn"] for member in self.release.status()["members"])
        until("the archive", lambda: self.release.status()["archive"]["reached_lsn"] >= end)

        values = {"restore": {"url": REPOSITORY}, "replicas": 2, "witness": {"enabled": True}}
        copy = Release("copy", self.common_values | values | {"tls": create_public_secret("copy")})
        copy.install()
        check_writes(self.writer.prefix, writes, copy.keys())
        assert copy.status()["system_id"] != self.release.status()["system_id"]
        assert not copy.ask("config", "get", "archive_url").strip()

        self.release = copy
        self.writer = Writer(copy)


def create_public_secret(release: str) -> dict[str, Any]:
    """Returns the values `tls` of the chart."""
    new = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    hosts = f"DNS:localhost,DNS:{release}.default.svc.cluster.local,DNS:*.{release}-nodes.default.svc.cluster.local"
    extensions = f"-addext basicConstraints=CA:FALSE -addext subjectAltName={hosts}"
    run(*f"{new} -subj /CN=company -keyout ca.key -out ca.crt".split())
    run(*f"{new} -subj /CN={release} -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key {extensions}".split())

    name = f"{release}-public-tls"
    kubectl("create", "secret", "generic", name, "--from-file=ca.crt,tls.crt,tls.key")
    return {"publicSecret": name, "userCaSecret": name}


def start_minio() -> dict[str, Any]:
    """Returns the values `s3` of the chart."""
    address = f"{node.ADDRESS}:9000"
    key = secrets.token_hex(16)
    Path("/var/lib/minio/backups").mkdir(parents=True)
    env = {"MINIO_ROOT_USER": "tests", "MINIO_ROOT_PASSWORD": key, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    start("minio", "server", f"--address={address}", "/var/lib/minio", env=os.environ | env)

    variables = ["--from-literal=AWS_ACCESS_KEY_ID=tests", f"--from-literal=AWS_SECRET_ACCESS_KEY={key}"]
    kubectl("create", "secret", "generic", "s3", *variables)
    return {"secret": "s3", "endpoint": f"http://{address}"}


class Step(NamedTuple):
    action: Callable[[Scenario], None]
    is_planned: bool


STEPS = {
    "kill-primary": Step(Scenario.kill_primary, is_planned=False),
    "delete-primary": Step(Scenario.delete_primary, is_planned=True),
    "evict-primary": Step(Scenario.evict_primary, is_planned=True),
    "kill-store": Step(Scenario.kill_store, is_planned=False),
    "upgrade": Step(Scenario.upgrade, is_planned=True),
    "reconfigure": Step(Scenario.reconfigure, is_planned=True),
    "scale-to-5": Step(lambda scenario: scenario.scale(5), is_planned=True),
    "scale-to-3": Step(lambda scenario: scenario.scale(3), is_planned=True),
    "scale-to-5-again": Step(lambda scenario: scenario.scale(5), is_planned=True),
    "delete-volume-1": Step(lambda scenario: scenario.delete_volume(1), is_planned=False),
    "delete-volume-0": Step(lambda scenario: scenario.delete_volume(0), is_planned=False),
    "delete-all-pods": Step(Scenario.delete_all_pods, is_planned=False),
    "reinstall": Step(Scenario.reinstall, is_planned=False),
    "back-up": Step(Scenario.back_up, is_planned=True),
    "restore": Step(Scenario.restore, is_planned=True),
    "upgrade-with-witness": Step(Scenario.upgrade, is_planned=True),
}
SHORT = ["kill-primary", "upgrade"]

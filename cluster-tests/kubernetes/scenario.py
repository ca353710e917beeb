"""The steps of the test. Each one begins and ends with a healthy release."""

import json
import os
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import images
import installations
import node
import repairs
import upgrades
from commands import kubectl, run, start, until
from release import Release, Values, evict, keep_logs
from writer import USER, Writer, check_writes, longest_gap_seconds

REPOSITORY = "s3://backups/db"


class Scenario:
    def __init__(self, store: node.Store, values: Values) -> None:
        began = time.monotonic()
        self.store = store
        self.common_values: Values = {
            "image": {"pullPolicy": "Never"},
            "auth": {"users": {USER: {"roles": ["readwrite"]}, "reports": {"roles": ["readonly"]}}},
            "resources": {"limits": {"memory": "1Gi"}},
            "s3": start_minio(),
        }
        self.release = Release("db", self.common_values | values)
        self.release.install()
        self.writer = Writer(self.release)

        assert self.release.status()["access_enabled"]
        test = start("helm", "test", "db", "--logs")
        self.follow_notes()
        self.check_services()
        assert test.wait() == 0, Path("helm.log").read_text()
        print(f"the chart is installed and tested after {time.monotonic() - began:.0f} s")

    def follow_notes(self) -> None:
        notes = run("helm", "get", "notes", "db").splitlines()
        commands = [line for line in notes if line.startswith("  ") and not line.startswith("  helm")]
        run("bash", "-ec", "\n".join(["trap 'kill $(jobs -p)' EXIT", *commands]))
        assert self.release.ask("get", "greeting") == "hello"

    def check_services(self) -> None:
        assert "etcdserver" in self.release.fetch("etcd", 2379, "/version")
        assert "<html" in self.release.fetch("console", 7480, "/console/")

    def run(self, names: list[str]) -> None:
        print(f"{'step':<24} planned  seconds  acknowledged  failed  longest gap")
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
            f"{name:<24} {'yes' if step.is_planned else 'no':<7} {during[-1].seconds - first.seconds:8.0f}"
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
        self.release.upgrade(image=self.release.values["image"] | {"tag": images.NEXT_TAG})

        assert self.release.secret("tls", "tls.crt") == certificate
        for name, pod in self.release.pods().items():
            assert pod["spec"]["containers"][0]["image"].endswith(images.NEXT_TAG) != ("witness" in name), name

    def reconfigure(self) -> None:
        before = self.release.containers()
        self.release.upgrade(clusterSettings={"sync_mode": "required"}, tls={"extraHosts": ["db.example"]})
        assert "DNS:db.example" in run("openssl", "x509", "-text", stdin=self.release.secret("tls", "tls.crt"))
        assert self.release.secret("tls", "ca.crt") == self.release.ca.read_text()
        assert self.release.setting("sync_mode") == "required"

        password = secrets.token_hex(16)
        kubectl("patch", "secret/db-user-reports", "--patch", json.dumps({"stringData": {"password": password}}))
        self.release.rollback()
        assert self.release.secret("user-reports", "password") == password
        assert self.release.setting("sync_mode") == "preferred"
        assert self.release.containers() == before, "a cluster setting has restarted a pod"

    def scale(self, replicas: int) -> None:
        before = self.release.containers()
        self.release.upgrade(replicas=replicas)
        assert len(before & self.release.containers()) == min(len(before), replicas), "scaling has restarted a pod"

    def delete_volume(self, number: int) -> None:
        self.release.delete_volume(f"{self.release.name}-{number}")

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

        values = {"restore": {"url": REPOSITORY, "intent": "copy"}, "replicas": 2, "witness": {"enabled": True}}
        copy = Release("copy", self.common_values | values | {"tls": create_public_secret("copy")})
        copy.install()
        check_writes(self.writer.prefix, writes, copy.keys())
        assert copy.status()["system_id"] != self.release.status()["system_id"]
        assert not copy.setting("archive_url")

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


def beside(action: Callable[[Values], None]) -> Step:
    """A step with releases of its own."""
    return Step(lambda scenario: action(scenario.common_values), is_planned=True)


STEPS = {
    "kill-primary": Step(Scenario.kill_primary, is_planned=False),
    "delete-primary": Step(Scenario.delete_primary, is_planned=True),
    "evict-primary": Step(Scenario.evict_primary, is_planned=True),
    "kill-store": Step(Scenario.kill_store, is_planned=False),
    "upgrade": Step(Scenario.upgrade, is_planned=True),
    "reconfigure": Step(Scenario.reconfigure, is_planned=True),
    "upgrade-with-pod-down": Step(lambda scenario: upgrades.with_pod_down(scenario.release), is_planned=True),
    "allow-outage": Step(lambda scenario: upgrades.allow_outage(scenario.release), is_planned=False),
    "mend-stuck-upgrade": Step(lambda scenario: upgrades.mend_stuck(scenario.release), is_planned=True),
    "guards": Step(lambda scenario: upgrades.guards(scenario.release), is_planned=True),
    "job-left-behind": Step(lambda scenario: upgrades.job_left_behind(scenario.release), is_planned=True),
    "grow-volumes": Step(lambda scenario: repairs.grow_volumes(scenario.release), is_planned=True),
    "upgrade-last-release": beside(upgrades.from_last_release),
    "undo-settings": beside(repairs.undo_settings),
    "new-ca": beside(repairs.new_ca),
    "recover": beside(repairs.recover),
    "reinstall-with-access": beside(installations.reinstall_with_access),
    "restore-without-access": beside(installations.restore_without_access),
    "subchart": beside(installations.subchart),
    "standby": beside(installations.standby),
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

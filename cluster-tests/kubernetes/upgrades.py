"""Steps about upgrades: those that the chart must refuse, and those that it must not."""

import json
from pathlib import Path

import images
from commands import CHART, RELEASED, get, kubectl, run, until
from release import TIMEOUT, Release, Values
from writer import Writer, check_writes


def with_pod_down(release: Release) -> None:
    release.take_down(0)
    before = release.containers()
    error = release.refused("upgrade", podAnnotations={"restart": "refused"})
    assert "upgrade.allowOutage" in error, error

    # This upgrade restarts no pod.
    release.helm("upgrade", wait=False)
    assert release.containers() == before
    kubectl("delete", "pod", f"{release.name}-0")


def allow_outage(release: Release) -> None:
    release.take_down(0)
    release.repair(podAnnotations={"restart": "allowed"}, upgrade={"allowOutage": True})

    release.take_down(0)
    release.rollback()
    assert all("restart" not in pod["metadata"]["annotations"] for pod in release.pods().values())


def mend_stuck(release: Release) -> None:
    """The pod that is down restarts first, so the second upgrade costs no majority."""
    too_large = Release(release.name, release.values | {"resources": {"requests": {"cpu": "10000"}}})
    too_large.helm("upgrade", wait=False)
    until("a pending pod", lambda: any(pod["status"]["phase"] == "Pending" for pod in release.pods().values()))
    release.repair()


def guards(release: Release) -> None:
    assert "an empty cluster" in release.refused("upgrade", nameOverride="other")
    assert "log_fromat" in release.refused("upgrade", serverSettings={"log_fromat": "json"})
    assert "restore a backup" in release.refused("upgrade", auth={"enabled": False})

    assert "restore a backup" in refused_without_lookup(release, {"auth": {"enabled": False}})
    assert "would replace the Secret" in refused_without_lookup(release, {})

    unknown_role = {"users": release.values["auth"]["users"] | {"guest": {"roles": ["visitor"]}}}
    assert "visitor" in release.refused("upgrade", auth=unknown_role)
    release.upgrade()


def refused_without_lookup(release: Release, change: Values) -> str:
    """Runs the first hook from the output of `helm template`, as Argo CD does. Returns its log."""
    objects = run("helm", "template", release.name, CHART, "--values=-", stdin=json.dumps(release.values | change))
    [hook] = [it for it in objects.split("\n---\n") if "helm.sh/hook: pre-upgrade" in it]
    job = f"job/{release.name}-prepare"

    kubectl("delete", job, "--ignore-not-found")
    kubectl("create", "--filename=-", stdin=hook)
    kubectl("wait", "--for=condition=Failed", job, TIMEOUT)
    return kubectl("logs", job)


def from_last_release(common: Values) -> None:
    images.load_server(["released"], [f"{RELEASED}/understudy", "sh", "grep"])
    settings = {"sync_mode": "required", "archive_timeout": "7s"}
    values = {"image": common["image"] | {"tag": "released"}, "clusterSettings": settings}
    release = Release("old", common | values, Path(RELEASED, "chart.tgz"))
    release.install()
    release.ask("config", "set", "backup_keep=3")
    before = identity(release)
    writer = Writer(release)
    writer.wait_acknowledged()

    del settings["archive_timeout"]
    release.chart = CHART
    release.upgrade(image=common["image"])
    assert identity(release) == before
    assert release.setting("archive_timeout") != "7s"
    assert release.setting("sync_mode") == "required"

    release.upgrade(clusterSettings={})
    assert release.setting("sync_mode") == "preferred"
    assert release.setting("backup_keep") == "3", "the setting of an operator is lost"

    writes = writer.wait_acknowledged()
    check_writes(writer.prefix, writes, release.keys())
    assert not [write.error for write in writes if write.error]
    writer.stop()
    release.uninstall()


def identity(release: Release) -> object:
    """The members, and the names, selectors and secrets of the objects."""
    kinds = "statefulsets,services,secrets,configmaps,serviceaccounts,pdb,pvc"
    objects = get(kinds, f"--selector=app.kubernetes.io/instance={release.name}")["items"]
    selectors = {(it["kind"], it["metadata"]["name"]): it.get("spec", {}).get("selector") for it in objects}
    return release.node_ids(), selectors, [it["data"] for it in objects if it["kind"] == "Secret"]

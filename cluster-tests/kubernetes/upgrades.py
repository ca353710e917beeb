"""Steps about upgrades: those that the chart must refuse, and those that it must not."""

import json
import secrets
from pathlib import Path

import images
from commands import CHART, RELEASED, get, kubectl, refusal, run, until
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


def job_left_behind(release: Release) -> None:
    """The Job of a failed upgrade starts after a later upgrade, and would make a user an admin."""
    added = {"reports": {"roles": ["admin"]}, "late": {"roles": ["readonly"], "secret": "late"}}
    values = json.dumps(release.values | {"auth": {"users": release.values["auth"]["users"] | added}})
    earlier = admitting_jobs(release)
    # The time is for each hook: `prepare` ends, and `configure` waits for the Secret.
    error = refusal(lambda: run("helm", "upgrade", release.name, CHART, "--values=-", "--timeout=90s", stdin=values))
    assert "post-upgrade" in error, error
    [job] = admitting_jobs(release) - earlier

    release.upgrade()
    assert job in admitting_jobs(release), "Helm has deleted the Job, so this step shows nothing"
    kubectl("create", "secret", "generic", "late", f"--from-literal=password={secrets.token_hex(16)}")

    def ended_pods() -> list[str]:
        pods = get("pods", f"--selector=job-name={job}")["items"]
        return [it["metadata"]["name"] for it in pods if it["status"]["phase"] in ("Succeeded", "Failed")]

    log = kubectl("logs", until("a run of the Job", ended_pods)[0])
    assert release.roles("reports") == {"readonly"}, log
    assert "not of the installed revision" in log, log
    kubectl("delete", f"job/{job}", "secret/late")


def admitting_jobs(release: Release) -> set[str]:
    names = (job["metadata"]["name"] for job in get("jobs")["items"])
    return {name for name in names if name.startswith(f"{release.name}-admit-")}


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
    users = common["auth"]["users"] | {"reports": {"roles": ["monitor", "readonly"]}}
    values = {
        "image": common["image"] | {"tag": "released"},
        "clusterSettings": settings,
        "auth": {"users": users},
        "backup": {"url": "s3://backups/old"},
    }
    release = Release("old", common | values, Path(RELEASED, "chart.tgz"))
    release.install()
    release.ask("config", "set", "max_wal_senders=9")
    before = identity(release)
    writer = Writer(release)
    writer.wait_acknowledged()

    release.chart = CHART
    assert "other selectors" in release.refused("upgrade", fullnameOverride="old", nameOverride="other")
    release.upgrade(image=common["image"])
    assert identity(release) == before
    assert all(pod["spec"]["containers"][0]["image"] == "understudy:dev" for pod in release.pods().values())

    # The new chart goes back by its tag, and forward again.
    release.upgrade(image=values["image"])
    assert all(pod["spec"]["containers"][0]["image"] == "understudy:released" for pod in release.pods().values())
    release.upgrade(image=common["image"])
    release.ask("finish-upgrade")

    # The chart has taken over its record, so the file of an operator resets nothing.
    Path("own.toml").write_text("cluster.max_replication_slots = 9")
    release.ask("apply", "own.toml")
    assert {name: release.setting(name) for name in settings} == settings
    assert release.setting("archive_url") == "s3://backups/old"
    assert release.roles("reports") == {"monitor", "readonly"}

    release.upgrade(clusterSettings={}, auth=common["auth"])
    assert release.setting("archive_timeout") != "7s"
    assert release.setting("sync_mode") == "preferred"
    assert release.roles("reports") == {"readonly"}
    for name in ("max_wal_senders", "max_replication_slots"):
        assert release.setting(name) == "9", f"the operator's {name} is lost"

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

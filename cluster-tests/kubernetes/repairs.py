"""Steps that follow the repairs of the manual."""

import json
from functools import partial

from commands import get, kubectl, refusal, run, until
from release import Release, Values, is_ready


def grow_volumes(release: Release) -> None:
    before = release.containers()
    larger = {"requests": {"storage": "20Gi"}}
    assert "--cascade=orphan" in release.refused("upgrade", storage={"size": "20Gi"})

    for pod in release.pods():
        kubectl("patch", f"pvc/data-{pod}", "--patch", json.dumps({"spec": {"resources": larger}}))
    kubectl("delete", "statefulset", release.name, "--cascade=orphan")
    release.upgrade(storage={"size": "20Gi"})
    assert release.containers() == before, "growing has restarted a pod"

    pod = max(release.pods().keys() - {release.status()["primary"]})
    release.delete_volume(pod)
    assert get(f"pvc/data-{pod}")["spec"]["resources"] == larger


def undo_settings(common: Values) -> None:
    """Rolls back a setting that stops writes, and drops a setting while the cluster is down."""
    release = Release("settings", common | {"replicas": 1, "clusterSettings": {"sync_mode": "async"}})
    release.install()

    release.values["clusterSettings"] = {"sync_mode": "required"}
    release.helm("upgrade")
    refusal(lambda: release.ask("put", "key", "refused"))
    release.rollback()
    release.ask("put", "key", "accepted")

    release.take_down(0)
    release.repair(clusterSettings={}, podAnnotations={"restart": "repairs"})
    assert release.setting("sync_mode") == "preferred"
    release.uninstall()


def new_ca(common: Values) -> None:
    release = Release("renewed", common | {"replicas": 1})
    release.install()

    kubectl("delete", "secret", "renewed-ca", "renewed-tls")
    release.helm("upgrade")
    assert release.secret("tls", "ca.crt") != release.ca.read_text()
    release.ca.write_text(release.secret("tls", "ca.crt"))
    release.wait_healthy()
    release.uninstall()


def recover(common: Values) -> None:
    release = Release("lost", common | {"backup": {"url": "s3://backups/lost"}})
    release.install()
    if release.status()["primary"] != "lost-1":
        release.ask("switchover", "--to=lost-1")
    release.ask("put", "key", "kept")

    claims = ["pvc/data-lost-0", "pvc/data-lost-2"]
    kubectl("delete", *claims, "pod/lost-0", "pod/lost-2")
    until("the loss of the majority", lambda: not any(map(is_ready, release.pods().values())))
    for number in ("0", "2"):
        until("an empty server", partial(release.inside, "ping", pod=number))
    assert "<html" in release.fetch("console", 7480, "/console/")

    release.values["recovery"] = {"survivor": "lost-1", "stopped": True}
    release.helm("upgrade")
    until("the end of the servers", lambda: not release.pods())
    [command] = [line.split() for line in run("helm", "get", "notes", "lost").splitlines() if line.startswith("  ")]
    assert "not in the archive" in run(*command)
    run(*command, "--yes")

    kubectl("delete", *claims)
    release.upgrade(recovery={"survivor": "lost-1"})
    before = release.containers()
    release.upgrade(recovery={})
    assert release.containers() == before
    assert release.keys() == {"key": "kept"}
    release.uninstall()

"""Steps that install the chart in other ways than as a new, empty cluster."""

import shutil
from pathlib import Path

from commands import CHART, kubectl, refusal, run, until
from release import Release, Values

OPEN: Values = {"tls": {"enabled": False}, "auth": {"enabled": False}}


def reinstall_with_access(common: Values) -> None:
    release = Release("kept", common | OPEN)
    release.helm("install")
    run("helm", "test", "kept")
    release.inside("put", "key", "private")
    release.uninstall()

    release = Release("kept", dict(common))
    release.install()
    assert release.status()["access_enabled"]
    assert release.ask("get", "key") == "private"
    anonymous = [f"--endpoints={release.endpoint}", f"--tls-ca={release.ca}", "--timeout=30s"]
    assert "user" in refusal(lambda: run("understudy", "get", "key", *anonymous))
    release.uninstall()


def with_backup(name: str, common: Values) -> Release:
    release = Release(name, common | {"replicas": 1, "backup": {"url": f"s3://backups/{name}"}})
    release.install()
    until("a backup", lambda: list(Path("/var/lib/minio/backups").glob(f"{name}/*/backups/*.json")))
    return release


def restore_without_access(common: Values) -> None:
    """The copy has the users of the backup, and the chart never turns access control off."""
    original = with_backup("closed", common)
    original.uninstall()

    copy = Release("opened", common | {"replicas": 1, "restore": original.values["backup"] | {"intent": "copy"}})
    error = copy.refused("install", auth={"enabled": False})
    assert "user" in error, error
    copy.uninstall()


def standby(common: Values) -> None:
    east = with_backup("east", common)
    west = Release("west", common | {"replicas": 1, "standbyOf": east.values["backup"]})
    west.helm("install")
    west.ca.write_text(west.secret("tls", "ca.crt"))
    run("helm", "test", "west")
    assert "members" in west.refused("upgrade", standbyOf={}, replicas=3)

    east.ask("put", "key", "moved")
    east.inside("demote")
    assert "nothing is lost" in west.inside("promote", "--replace")
    east.uninstall()

    west.upgrade(standbyOf={}, replicas=3, backup={"url": "s3://backups/west"})
    assert west.keys() == {"key": "moved"}
    west.uninstall()


def subchart(common: Values) -> None:
    """The application has the name of the release, and is not ready before it has written as its user."""
    chart = shutil.copytree(Path(__file__).with_name("application"), Path("application"))
    shutil.copytree(CHART, chart / "charts/understudy")
    kubectl("create", "serviceaccount", "existing")
    auth = {
        "roles": {"orders": {"grants": [{"prefix": "orders/", "read": True, "write": True}]}},
        "users": {"app_user": {"roles": ["orders"]}},
    }
    values = common | {"nameOverride": "db", "replicas": 1, "auth": auth, "serviceAccountName": "existing"}

    release = Release("shop", {"understudy": values}, chart)
    release.helm("install")
    assert release.inside("get", "orders/1", pod="db-0") == "placed"
    release.helm("upgrade")
    release.uninstall()

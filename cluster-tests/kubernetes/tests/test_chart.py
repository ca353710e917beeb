"""What the chart renders and refuses. These tests need Helm, but no Kubernetes."""

import base64
import json
import os
import re
import shutil

import pytest
import yaml
from commands import CHART, DOCKER, CommandError, run

HELM = os.environ["UNDERSTUDY_HELM"]
# Helm needs a moment to make keys, so most tests bring their own Secret.
OWN_SECRET = "tls.source=secret,tls.memberSecret=own"
OPEN = "tls.enabled=false,auth.enabled=false"
MONITORING = "monitoring.serviceMonitor=true,monitoring.alerts=true"
STANDBY = "replicas=1,standbyOf.url=gs://bucket/db,standbyOf.systemId=0123456789abcdef"
STOPPED = "recovery.survivor=db-1,recovery.stopped=true"
EVERYTHING = (
    f"{MONITORING},replicas=2,witness.enabled=true,networkPolicy.enabled=true,auth.users.shop.roles={{readwrite}},"
    "tls.source=cert-manager,tls.publicIssuerRef.name=company,tls.userCaSecret=users,tls.extraHosts={db.example},"
    "backup.url=s3://bucket/new,restore.url=s3://bucket/old,restore.intent=replace,"
    "s3.secret=s3,spread.hosts=required,spread.zones=required,"
    "podLabels.a=b,podAnnotations.a=b,nodeSelector.a=b,image.pullSecrets={pull},extraEnv[0].name=A,monitoring.labels.a=b"
)


def render(*assignments, values=None):
    flags = [f"--set={assignment}" for assignment in assignments]
    text = run(HELM, "template", "db", CHART, "--namespace=shop", "--values=-", *flags, stdin=yaml.dump(values or {}))
    return parse(text)


def parse(text):
    return {f"{it['kind']}/{it['metadata']['name']}": it for it in yaml.safe_load_all(text) if it}


def pods(objects):
    kinds = ("StatefulSet", "Job", "Pod")
    return {name: it["spec"].get("template", it) for name, it in objects.items() if it["kind"] in kinds}


def selected(objects, labels):
    return {name for name, pod in pods(objects).items() if labels.items() <= pod["metadata"]["labels"].items()}


def wanted(objects, job):
    """The file that a Job applies."""
    [pod] = [pod for name, pod in pods(objects).items() if name.startswith(f"Job/db-{job}")]
    return json.loads(pod["metadata"]["annotations"]["understudy/wanted.json"])


def server(*assignments):
    return pods(render(OWN_SECRET, *assignments))["StatefulSet/db"]


@pytest.mark.parametrize("assignments", ["replicas=3", OPEN, EVERYTHING])
def test_lint(assignments):
    assert "0 chart(s) failed" in run(HELM, "lint", "--strict", CHART, f"--set={assignments}")


def test_the_chart_has_the_version_of_the_workspace():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["appVersion"] == chart["version"]
    assert f'\nversion = "{chart["version"]}"' in (DOCKER.parent / "Cargo.toml").read_text()


@pytest.mark.parametrize(
    ("assignments", "message"),
    [
        ("replicaCount=3", "'replicaCount' not allowed"),
        ("replicas=0", "/replicas.*minimum"),
        ("replicas=three", "/replicas.*want integer"),
        ("replicas=2", "set replicas=3, or witness.enabled=true"),
        ("witness.enabled=true", "even number"),
        ("storage.size=10GB", "/storage/size"),
        ("resources.limits.memory=256Mi", "at least 512Mi"),
        ("resources.limits.memory=null", "missing property 'memory'"),
        ("tls.source=vault", "must be one of"),
        ("tls.source=secret", "tls.memberSecret"),
        ("tls.enabled=false", "auth.enabled=false"),
        ("auth.users.admin.roles={admin}", "auth.adminSecret"),
        ("auth.users.Shop.roles={admin}", "Shop"),
        ("auth.users.a_b.roles={admin},auth.users.a-b.roles={admin}", "share the Secret db-user-a-b"),
        ("fullnameOverride=my.db", "part of host names"),
        ("serviceAccountName=own,serviceAccountAnnotations.a=b", "existing account"),
        ("standbyOf.url=s3://b", "replicas=1"),
        ("recovery.stopped=true", "one of db-0, db-1, db-2"),
        ("backup.url=file:///backups", "extraVolumeMounts"),
        ("backup.url=/mnt/backups", "/backup/url"),
        ("backup.schedule=nightly", "/backup/schedule"),
        ("encryption.secret=My_Key", "/encryption/secret"),
        ("encryption.secret=key,serverSettings.archive_key_file=/key", "remove it from serverSettings"),
        ("s3.endpoint=minio:9000", "/s3/endpoint"),
        ("restore.toName=before", "needs restore.url"),
        ("restore.url=s3://bucket/old", "set restore.intent"),
        ("monitoring.alerts=true", "monitoring.serviceMonitor=true"),
        ("serverSettings.data_dir=/data", "remove it from serverSettings"),
        ("clusterSettings.archive_url=s3://b", "use backup.url"),
    ],
)
def test_a_wrong_value_is_refused(assignments, message):
    with pytest.raises(CommandError) as refusal:
        render(assignments)
    assert re.search(message, str(refusal.value).split("\n", 1)[1])


def test_only_server_settings_restart_the_pods():
    plain = server()
    restored = "restore.url=s3://b,restore.intent=replace"
    assert server(f"replicas=5,backup.url=s3://b,{restored},clusterSettings.sync_mode=required") == plain
    assert server("replicas=2,witness.enabled=true,auth.users.shop.roles={readwrite}", MONITORING) == plain
    assert server("encryption=null,clusterSettings=null,serverSettings=null,auth.users=null") == plain
    assert server("serverSettings.log_format=json") != plain


@pytest.mark.parametrize(("limit", "memory"), [("512Mi", "384MiB"), ("1.5Gi", "1152MiB"), ("4G", "2860MiB")])
def test_memory_follows_the_limit(limit, memory):
    assert f"--memory={memory}" in server(f"resources.limits.memory={limit}")["spec"]["containers"][0]["args"]


def released_names(pattern):
    return set(re.findall(pattern, (DOCKER.parent / "released/command-line.txt").read_text(), re.MULTILINE))


def unreleased_flags(text):
    return set(re.findall(r"(?<![\w-])--[a-z][a-z-]*", text)) - released_names(r"^understudy.* (--[a-z-]+): ")


@pytest.mark.parametrize("assignments", ["replicas=3", OPEN, EVERYTHING, STANDBY, STOPPED])
def test_the_image_of_the_last_release_knows_every_setting_and_flag(assignments):
    objects = render(assignments)
    files = [objects["ConfigMap/db"]["data"]["understudy.toml"]]
    for pod in pods(objects).values():
        files += [text for name, text in pod["metadata"].get("annotations", {}).items() if name.endswith(".toml")]
        for container in pod["spec"]["containers"]:
            assert not unreleased_flags(" ".join(container.get("command", []) + container.get("args", [])))

    keys = set(re.findall(r"^(\w+) = ", "\n".join(files), re.MULTILINE))
    assert "data_dir" in keys
    assert keys <= released_names(r"^(?:server|cluster) setting (\w+): ")


def test_the_image_of_the_last_release_knows_every_flag_of_compose():
    of_other_programs = {"--directory", "--group", "--owner", "--rm"}
    for name in ["backup", "compose", "five", "replica", "secure"]:
        lines = (DOCKER / f"{name}.yaml").read_text().splitlines()
        assert unreleased_flags("\n".join(it for it in lines if not it.lstrip().startswith("#"))) <= of_other_programs


def test_the_server_accepts_the_settings_and_the_certificates(tmp_path):
    values = {
        "serverSettings": {"disk_reserve": 2_000_000_000, "auto_replace": False},
        "clusterSettings": {"max_wal_size": 2_000_000_000, "synchronous_standby_names": 'ANY 1 ("db-1", *)'},
        "restore": {
            "url": "s3://bucket/old",
            "intent": "copy",
            "toTime": "2026-12-17T07:15:00Z",
            "systemId": "0123456789abcdef",
        },
    }
    objects = render(values=values)
    volume = pods(objects)["StatefulSet/db"]["spec"]["volumes"][-1]
    for secret in [source["secret"] for source in volume["projected"]["sources"] if "secret" in source]:
        for item in secret["items"]:
            file = tmp_path / item["path"]
            file.parent.mkdir(exist_ok=True)
            file.write_bytes(base64.b64decode(objects[f"Secret/{secret['name']}"]["data"][item["key"]]))

    data = objects["ConfigMap/db"]["data"]
    settings = data["understudy.toml"].replace("/etc/understudy", str(tmp_path))
    assert "auto_replace = false" in settings
    assert 'archive_url = ""' in settings

    flags = f'name = "db-0"\nadvertise = "localhost:7400"\ninitial_cluster = "{data["peers"]}"\n'
    (tmp_path / "understudy.toml").write_text(flags + settings)
    run(os.environ["UNDERSTUDY_BIN"], "config", "check", tmp_path / "understudy.toml")


@pytest.fixture
def prepare(tmp_path_factory):
    """Runs a hook with the files that it would get from the `installed` objects. It does not look for a cluster."""

    def run_hook(objects, installed=None, job="prepare"):
        [pod] = [pod for name, pod in pods(objects).items() if name.startswith(f"Job/db-{job}")]
        files = {name.removeprefix("understudy/"): text for name, text in pod["metadata"]["annotations"].items()}
        for source in pod["spec"]["volumes"][-1]["projected"]["sources"]:
            for field, kind in [("configMap", "ConfigMap"), ("secret", "Secret")]:
                if field in source:
                    data = (installed or {}).get(f"{kind}/{source[field]['name']}", {}).get("data", {})
                    files |= {it["path"]: data[it["key"]] for it in source[field]["items"] if it["key"] in data}
        files.pop("installed/members", None)

        root = tmp_path_factory.mktemp("pod")
        for path, text in files.items():
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            (root / path).write_text(text)
        arguments = [it.replace("/etc/understudy", str(root)) for it in pod["spec"]["containers"][0]["args"]]
        run(os.environ["UNDERSTUDY_BIN"], *arguments)

    return run_hook


def test_an_upgrade_checks_the_settings_first(prepare):
    prepare(render(EVERYTHING, "serverSettings.log_format=json,clusterSettings.sync_mode=required"))
    prepare(render(OWN_SECRET, "backup.url=az://container/db,encryption.secret=key"))
    prepare(render(OWN_SECRET, STANDBY))

    for wrong in ["serverSettings.log_fromat=json", "clusterSettings.sync_mode=always"]:
        objects = render(OWN_SECRET, wrong)
        with pytest.raises(CommandError, match=r"log_fromat|sync_mode"):
            prepare(objects)


@pytest.mark.parametrize(
    ("base", "change", "message", "allowing"),
    [
        (OPEN, "clusterDomain=other", "restore a backup", None),
        (f"{OPEN},{STOPPED}", "recovery.survivor=db-0,recovery.stopped=false", "same survivor", None),
        (OPEN, "fullnameOverride=db,nameOverride=other", "other selectors", None),
        (OPEN, STANDBY, "cannot become the standby", None),
        (OPEN, "storage.size=20Gi", "statefulset db --cascade", "allowNewStorage"),
        (f"{OPEN},replicas=2,witness.enabled=true", "witness.storageSize=2Gi", "db-witness", "allowNewStorage"),
        ("auth.enabled=false", "replicas=3", "Secret db-ca", "allowNewSecrets"),
        (OWN_SECRET, "replicas=3", "Secret db-user-admin", "allowNewSecrets"),
    ],
)
def test_the_guards_hold_without_lookup_and_refuse_no_rollback(prepare, base, change, message, allowing):
    installed = render(base)
    changed = render(base, change)
    with pytest.raises(CommandError, match=message):
        prepare(changed, installed)

    prepare(changed, installed, job="rollback")
    if allowing:
        prepare(render(base, change, f"upgrade.{allowing}=true"), installed)


def test_with_given_secrets_an_upgrade_passes_without_lookup(prepare):
    given = f"{OWN_SECRET},auth.adminSecret=db-user-admin"
    prepare(render(given, "image.tag=next"), installed=render(OWN_SECRET))


def test_an_upgrade_knows_whether_it_restarts_pods():
    def restart(change):
        return wanted(render(OPEN, change), "prepare")["rollout"].get("restart")

    installed = render(OPEN)["ConfigMap/db"]["data"]["pod-checksum"]
    assert restart("replicas=5,clusterSettings.sync_mode=required")["value"] == installed
    assert restart("image.tag=next")["value"] != installed
    assert restart("replicas=2,witness.enabled=true")["order"] == ["db-1", "db-0"]
    assert restart("image.tag=next")["strict"]
    assert not restart("replicas=1")["strict"]
    assert restart("upgrade.allowOutage=true") is None


@pytest.mark.parametrize("change", ["auth.users.app.roles={monitor}", "auth.users.app.secret=other", "replicas=5"])
def test_a_job_that_is_left_behind_does_nothing(prepare, change):
    base = f"{OWN_SECRET},auth.users.app.roles={{admin}}"
    left = render(base)
    later = render(base, change)
    for job in ("admit", "configure"):
        assert wanted(left, job)["rollout"]["revision"]["value"] == left["ConfigMap/db"]["data"]["revision"]
        with pytest.raises(CommandError, match="exited with 3"):
            prepare(left, left | later, job)


def test_a_survivor_that_is_left_set_changes_neither_the_pods_nor_the_initial_members():
    plain = render(OPEN)
    left = render(OPEN, "recovery.survivor=db-1")
    assert left["StatefulSet/db"] == plain["StatefulSet/db"]
    assert left["ConfigMap/db"]["data"]["peers"] == plain["ConfigMap/db"]["data"]["peers"]
    assert 'survivor = "db-1"' in left["ConfigMap/db"]["data"]["understudy.toml"].split("[cluster]")[0]


@pytest.mark.parametrize(("version", "native"), [("1.28.9", None), ("1.29.0-eks", "true")])
def test_pods_that_must_end_ask_for_a_native_sidecar(version, native):
    objects = parse(run(HELM, "template", "db", CHART, f"--kube-version={version}", f"--set={OPEN}"))
    for name, pod in pods(objects).items():
        for key in ("sidecar.istio.io/nativeSidecar", "config.beta.linkerd.io/proxy-enable-native-sidecar"):
            assert pod["metadata"]["annotations"].get(key) == (None if name == "StatefulSet/db" else native)


def test_a_job_that_may_outlast_its_upgrade_removes_no_member():
    objects = parse(run(HELM, "template", "db", CHART, "--is-upgrade", f"--set={OPEN}"))
    jobs = ["prepare", "rollback", "admit", "configure"]
    assert [job for job in jobs if "remove" in wanted(objects, job)["members"]] == ["prepare", "rollback"]


def test_the_jobs_need_no_shell_and_wait_for_slow_nodes():
    """Without --timeout, a command gives up after a second, which a Job with its small share of the CPU may need."""
    specs = [pod["spec"] for name, pod in pods(render(OPEN)).items() if name != "StatefulSet/db"]
    assert specs
    for spec in specs:
        for container in spec["containers"] + spec.get("initContainers", []):
            assert "command" not in container
            assert any(it.startswith("--timeout=") for it in container["args"])


def test_users_come_from_an_ordinary_job_whose_name_changes_with_it():
    objects = render(OWN_SECRET, "auth.users.app_user.roles={readwrite}")
    [job] = [name for name, it in objects.items() if it["kind"] == "Job" and "annotations" not in it["metadata"]]
    assert job not in render(OWN_SECRET)
    assert wanted(objects, "admit")["users"]["app_user"]["roles"] == ["readwrite"]
    assert base64.b64decode(objects["Secret/db-user-app-user"]["data"]["username"]) == b"app_user"


def test_the_values_of_a_namespace_reach_every_pod():
    given = "resources.limits.cpu=2,witness.resources.limits.cpu=2,serviceAccountName=own,affinity.nodeAffinity.a=b"
    objects = render(EVERYTHING, given) | render(EVERYTHING, given, STOPPED)
    assert "ServiceAccount/db" not in objects
    for name, pod in pods(objects).items():
        assert pod["metadata"]["labels"]["a"] == "b"
        assert pod["metadata"]["annotations"]["a"] == "b"
        assert pod["spec"].get("serviceAccountName") == (None if name.endswith(("prepare", "rollback")) else "own")
        assert pod["spec"]["affinity"]["nodeAffinity"] == {"a": "b"}
        assert pod["spec"]["containers"][0]["resources"]["limits"]["cpu"] == 2


def test_the_jobs_can_differ_from_the_servers():
    objects = render(OPEN, "podLabels.mesh=in,jobs.podLabels.mesh=out,jobs.resources.limits.memory=1Gi")
    assert selected(objects, {"mesh": "in"}) == {"StatefulSet/db"}
    assert pods(objects)["Job/db-prepare"]["spec"]["containers"][0]["resources"]["limits"] == {"memory": "1Gi"}


def test_an_affinity_does_not_replace_the_spreading():
    field = "requiredDuringSchedulingIgnoredDuringExecution"
    pod = server(f"spread.hosts=required,affinity.podAntiAffinity.{field}[0].topologyKey=rack")
    terms = pod["spec"]["affinity"]["podAntiAffinity"][field]
    assert [term["topologyKey"] for term in terms] == ["rack", "kubernetes.io/hostname"]


def test_a_recovery_reaches_the_repository_as_a_server_does():
    values = {
        "backup": {"url": "file:///backups"},
        "extraEnvFrom": [{"secretRef": {"name": "cloud"}}],
        "extraVolumes": [{"name": "backups", "persistentVolumeClaim": {"claimName": "shared"}}],
        "extraVolumeMounts": [{"name": "backups", "mountPath": "/backups"}],
    }
    objects = render(OPEN, STOPPED, values=values)
    assert objects["StatefulSet/db"]["spec"]["replicas"] == 0
    for name in ("StatefulSet/db", "Pod/db-1-recovery"):
        spec = pods(objects)[name]["spec"]
        assert values["extraVolumes"][0] in spec["volumes"]
        assert values["extraVolumeMounts"][0] in spec["containers"][0]["volumeMounts"]
        assert values["extraEnvFrom"] == spec["containers"][0]["envFrom"]


@pytest.mark.parametrize(("override", "name"), [("nameOverride=kv", "db-kv"), ("fullnameOverride=kv", "kv")])
def test_two_databases_of_one_release_share_nothing(override, name):
    plain = render(EVERYTHING)
    other = render(EVERYTHING, override)
    assert not plain.keys() & other.keys()
    assert not re.findall(r"\bdb-(?!kv)\w+", json.dumps(other))
    assert selected(plain | other, other[f"Service/{name}"]["spec"]["selector"]) == {f"StatefulSet/{name}"}


def test_the_values_of_the_last_release_suffice(tmp_path):
    """With `helm upgrade --reuse-values`, the newer values have no defaults."""
    released = re.findall(r"^values\.(\w+)", (DOCKER.parent / "released/chart.txt").read_text(), re.MULTILINE)
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    chart = shutil.copytree(CHART, tmp_path / "chart")
    (chart / "values.yaml").write_text(yaml.dump({name: it for name, it in defaults.items() if name in released}))
    assert parse(run(HELM, "template", "db", chart, "--namespace=shop", f"--set={OPEN}")) == render(OPEN)


def test_a_witness_counts_as_a_member_but_gets_no_clients():
    objects = render(EVERYTHING)
    members = {"StatefulSet/db", "StatefulSet/db-witness"}
    assert selected(objects, objects["Service/db-nodes"]["spec"]["selector"]) == members
    assert selected(objects, objects["PodDisruptionBudget/db"]["spec"]["selector"]["matchLabels"]) == members
    for service in ("db", "db-etcd", "db-console"):
        assert selected(objects, objects[f"Service/{service}"]["spec"]["selector"]) == {"StatefulSet/db"}


def test_the_network_policy_admits_hooks_but_not_to_the_peer_port():
    objects = render(OWN_SECRET, values={"networkPolicy": {"enabled": True, "clients": []}})
    admitted = {}
    for rule in objects["NetworkPolicy/db"]["spec"]["ingress"]:
        [source] = rule["from"]
        admitted |= {it["port"]: selected(objects, source["podSelector"]["matchLabels"]) for it in rule["ports"]}

    assert admitted[7500] == {"StatefulSet/db"}
    assert admitted[7400] == set(pods(objects))


def test_only_servers_get_a_key_and_every_mounted_secret_has_a_source():
    objects = render(EVERYTHING)
    known = {it["metadata"]["name"] for it in objects.values() if it["kind"] == "Secret"}
    known |= {it["spec"]["secretName"] for it in objects.values() if it["kind"] == "Certificate"}

    for name, pod in pods(objects).items():
        secrets = [it["secret"] for it in pod["spec"]["volumes"][-1]["projected"]["sources"] if "secret" in it]
        assert {secret["name"] for secret in secrets} <= (known | {"users"}) - {"db-ca"}
        has_key = any(item["key"] == "tls.key" for secret in secrets for item in secret["items"])
        assert has_key == name.startswith("StatefulSet")


def test_a_key_encrypts_the_repository_from_the_creation():
    objects = render(EVERYTHING, "encryption.secret=key")
    server_settings, cluster_settings = objects["ConfigMap/db"]["data"]["understudy.toml"].split("[cluster]")
    assert 'archive_key_file = "/etc/understudy/archive/key.txt"' in server_settings
    assert 'archive_encryption = "on"' in cluster_settings
    assert wanted(objects, "configure")["cluster"]["archive_encryption"] == "on"

    key = {"secret": {"name": "key", "items": [{"key": "key.txt", "path": "archive/key.txt"}]}}
    for name, pod in pods(objects).items():
        assert (key in pod["spec"]["volumes"][-1]["projected"]["sources"]) == name.startswith("StatefulSet")


def test_a_copy_of_an_encrypted_repository_may_make_plain_backups():
    objects = render(EVERYTHING, "encryption.secret=key,clusterSettings.archive_encryption=off")
    assert 'archive_encryption = "off"' in objects["ConfigMap/db"]["data"]["understudy.toml"]


def test_no_rollback_writes_a_password():
    objects = render(OWN_SECRET, "auth.users.shop.roles={readwrite}")
    for user in ("admin", "shop"):
        assert objects[f"Secret/db-user-{user}"]["metadata"]["annotations"]["helm.sh/hook"] == "pre-install,pre-upgrade"


def test_with_given_secrets_two_renderings_are_equal():
    given = "tls.source=cert-manager,auth.adminSecret=admin,auth.users.shop.roles={readwrite},auth.users.shop.secret=s"
    assert render(given) == render(given)


def test_the_alerts_see_only_this_release(tmp_path):
    spec = render(OWN_SECRET, MONITORING)["PrometheusRule/db"]["spec"]
    expressions = {rule["alert"]: rule["expr"] for rule in spec["groups"][0]["rules"]}
    assert expressions["UnderstudyNodeDown"] == 'up{namespace="shop",service="db-nodes",job="understudy"} == 0'
    assert not re.findall(r'understudy_\w+\b(?!\{namespace="shop")', " ".join(expressions.values()))

    (tmp_path / "rules.yml").write_text(yaml.dump(spec))
    assert "SUCCESS" in run("promtool", "check", "rules", tmp_path / "rules.yml")


@pytest.mark.parametrize("page", ["docs/operate/kubernetes.md", "docker/chart/README.md"])
def test_the_values_in_the_manual_are_valid(prepare, page):
    examples = re.findall(r"```yaml\n(.*?)```", (DOCKER.parent / page).read_text(), re.DOTALL)
    assert examples
    for example in examples:
        prepare(render(OWN_SECRET, values=yaml.safe_load(example)))

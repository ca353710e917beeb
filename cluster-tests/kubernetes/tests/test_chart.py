"""What the chart renders and refuses. These tests need Helm, but no Kubernetes."""

import base64
import os
import re

import pytest
import yaml
from commands import CHART, DOCKER, CommandError, run

HELM = os.environ["UNDERSTUDY_HELM"]
# Helm needs a moment to make keys, so most tests bring their own Secret.
OWN_SECRET = "tls.source=secret,tls.memberSecret=own"
OPEN = "tls.enabled=false,auth.enabled=false"
MONITORING = "monitoring.serviceMonitor=true,monitoring.alerts=true"
EVERYTHING = (
    f"{MONITORING},replicas=2,witness.enabled=true,networkPolicy.enabled=true,auth.users.shop.roles={{readwrite}},"
    "tls.source=cert-manager,tls.publicIssuerRef.name=company,tls.userCaSecret=users,tls.extraHosts={db.example},"
    "backup.url=s3://bucket/new,restore.url=s3://bucket/old,s3.secret=s3,spread.hosts=required,spread.zones=required,"
    "podLabels.a=b,podAnnotations.a=b,nodeSelector.a=b,image.pullSecrets={pull},extraEnv[0].name=A,monitoring.labels.a=b"
)


def render(*assignments, values=None):
    flags = [f"--set={assignment}" for assignment in assignments]
    text = run(HELM, "template", "db", CHART, "--namespace=shop", "--values=-", *flags, stdin=yaml.dump(values or {}))
    return {f"{it['kind']}/{it['metadata']['name']}": it for it in yaml.safe_load_all(text) if it}


def pods(objects):
    kinds = ("StatefulSet", "Job", "Pod")
    return {name: it["spec"].get("template", it) for name, it in objects.items() if it["kind"] in kinds}


def selected(objects, labels):
    return {name for name, pod in pods(objects).items() if labels.items() <= pod["metadata"]["labels"].items()}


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
        ("backup.url=/mnt/backups", "/backup/url"),
        ("backup.schedule=nightly", "/backup/schedule"),
        ("encryption.secret=My_Key", "/encryption/secret"),
        ("encryption.secret=key,serverSettings.archive_key_file=/key", "remove it from serverSettings"),
        ("s3.endpoint=minio:9000", "/s3/endpoint"),
        ("restore.toName=before", "needs restore.url"),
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
    assert server("replicas=5,backup.url=s3://b,restore.url=s3://b,clusterSettings.sync_mode=required") == plain
    assert server("replicas=2,witness.enabled=true,auth.users.shop.roles={readwrite}", MONITORING) == plain
    assert server("encryption=null") == plain
    assert server("serverSettings.log_format=json") != plain


@pytest.mark.parametrize(("limit", "memory"), [("512Mi", "384MiB"), ("1.5Gi", "1152MiB"), ("4G", "2860MiB")])
def test_memory_follows_the_limit(limit, memory):
    assert f"--memory={memory}" in server(f"resources.limits.memory={limit}")["spec"]["containers"][0]["args"]


def test_the_server_accepts_the_settings_and_the_certificates(tmp_path):
    values = {
        "serverSettings": {"disk_reserve": 2_000_000_000, "auto_replace": False},
        "clusterSettings": {"max_wal_size": 2_000_000_000, "synchronous_standby_names": 'ANY 1 ("db-1", *)'},
        "restore": {"url": "s3://bucket/old", "toTime": "2026-12-17T07:15:00Z", "systemId": "0123456789abcdef"},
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


def prepare(values):
    """Runs the hook as before an installation, when it needs no cluster."""
    [container] = pods(render(OWN_SECRET, values=values))["Job/db-prepare"]["spec"]["containers"]
    env = {it["name"]: it["value"].replace("$$", "$") for it in container["env"] if "value" in it}
    env["PATH"] = f"{os.path.dirname(os.environ['UNDERSTUDY_BIN'])}:{os.environ['PATH']}"
    return run("sh", "-euc", *container["args"], env=env)


def test_an_upgrade_checks_the_settings_first():
    valid = {"serverSettings": {"log_format": "json"}, "clusterSettings": {"sync_mode": "required"}}
    assert "no errors" in prepare(valid | {"backup": {"url": "s3://bucket/db"}})
    assert "no errors" in prepare({"backup": {"url": "s3://bucket/db"}, "encryption": {"secret": "key"}})

    for wrong in [{"serverSettings": {"log_fromat": "json"}}, {"clusterSettings": {"sync_mode": "always"}}]:
        with pytest.raises(CommandError, match=r"log_fromat|sync_mode"):
            prepare(wrong)


@pytest.mark.parametrize("script", ["prepare", "configure", "test"])
def test_the_jobs_wait_for_slow_nodes(script):
    """Without --timeout, a command gives up after a second, which a Job with its small share of the CPU may need."""
    lines = (CHART / f"scripts/{script}.sh").read_text().splitlines()
    calls = [line for line in lines if "understudy " in line and "config check" not in line]
    assert calls
    assert [call for call in calls if "--timeout" not in call] == []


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
    assert "archive_encryption=on" in pods(objects)["Job/db-configure"]["spec"]["containers"][0]["args"]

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
    given = "tls.source=cert-manager,auth.adminSecret=admin"
    assert render(given) == render(given)


def test_the_alerts_see_only_this_release(tmp_path):
    spec = render(OWN_SECRET, MONITORING)["PrometheusRule/db"]["spec"]
    expressions = {rule["alert"]: rule["expr"] for rule in spec["groups"][0]["rules"]}
    assert expressions["UnderstudyNodeDown"] == 'up{namespace="shop",service="db-nodes",job="understudy"} == 0'
    assert not re.findall(r'understudy_\w+\b(?!\{namespace="shop")', " ".join(expressions.values()))

    (tmp_path / "rules.yml").write_text(yaml.dump(spec))
    assert "SUCCESS" in run("promtool", "check", "rules", tmp_path / "rules.yml")


def test_the_values_in_the_manual_are_valid():
    examples = re.findall(r"```yaml\n(.*?)```", (DOCKER.parent / "docs/operate/kubernetes.md").read_text(), re.DOTALL)
    assert examples
    for example in examples:
        assert "StatefulSet/db" in render(OWN_SECRET, values=yaml.safe_load(example))

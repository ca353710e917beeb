"""Prints the values of the chart, the names of its objects, and the fields that an upgrade cannot change."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

CHART = Path(__file__).resolve().parents[1] / "docker/chart"
# Together, these installations have every object. Add another one rather than change one.
INSTALLATIONS = {
    "default": "replicas=3",
    "open": "tls.enabled=false,auth.enabled=false",
    "everything": (
        "replicas=2,witness.enabled=true,storage.className=fast,networkPolicy.enabled=true,"
        "monitoring.serviceMonitor=true,monitoring.alerts=true,auth.users.shop.roles={readwrite},"
        "tls.source=cert-manager,tls.publicIssuerRef.name=company,backup.url=s3://bucket/new,podLabels.a=b"
    ),
}
IMMUTABLE = {
    "StatefulSet": ["podManagementPolicy", "selector", "serviceName", "volumeClaimTemplates"],
    "Service": ["clusterIP"],
}


def schema_facts(path: str, schema: dict[str, Any], definitions: dict[str, Any]) -> Iterator[str]:
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rsplit("/", 1)[1]]

    types = schema.get("type", [])
    yield from (f"{path} may have the type {it}" for it in ([types] if isinstance(types, str) else types))
    yield from (f"{path} may be {it}" for it in schema.get("enum", []))

    children = {**schema.get("properties", {}), "*": schema.get("additionalProperties") or schema.get("items")}
    for name, child in children.items():
        if isinstance(child, dict):
            yield from schema_facts(f"{path}.{name}", child, definitions)


def default_facts(path: str, value: object) -> Iterator[str]:
    if isinstance(value, dict):
        for name, child in value.items():
            yield from default_facts(f"{path}.{name}", child)
    else:
        yield f"{path} = {json.dumps(value)}"


def object_facts(installation: str, values: str) -> Iterator[str]:
    helm = [os.environ["UNDERSTUDY_HELM"], "template", "db", str(CHART), f"--set={values}"]
    for item in filter(None, yaml.safe_load_all(subprocess.check_output(helm))):
        # These do not last, so nothing can refer to them.
        if item["kind"] in ("Job", "Pod"):
            continue

        path = f"{installation} | {item['kind']}/{item['metadata']['name']}"
        spec = item.get("spec", {})
        yield f"{path} exists"

        for field in IMMUTABLE.get(item["kind"], []):
            yield f"{path} {field} = {json.dumps(spec.get(field), sort_keys=True)}"
        yield from (f"{path} has port {it['name']} = {it['port']}" for it in spec.get("ports", []))
        if "secretName" in spec:
            yield f"{path} makes Secret/{spec['secretName']}"
        if item["kind"] == "Secret":
            yield f"{path} type = {item.get('type', 'Opaque')}"
            yield from (f"{path} has {key}" for key in [*item.get("data", {}), *item.get("stringData", {})])


if __name__ == "__main__":
    root = json.loads((CHART / "values.schema.json").read_text())
    print(*schema_facts("values", root, root["definitions"]), sep="\n")
    print(*default_facts("values", yaml.safe_load((CHART / "values.yaml").read_text())), sep="\n")
    for installation, values in INSTALLATIONS.items():
        print(*object_facts(installation, values), sep="\n")

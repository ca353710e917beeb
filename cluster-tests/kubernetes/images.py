"""Assembles container images from the binaries of this machine, so the test needs neither a registry nor Docker."""

import hashlib
import json
import re
import shutil
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from commands import DOCKER, run

SANDBOX = "localhost/sandbox:1"
NEXT_TAG = "next"


def load() -> None:
    """Gives containerd the image of the sandboxes, and the server's image under two tags."""
    assemble([SANDBOX], ["tini", "sleep"], {"Entrypoint": ["tini", "--", "sleep", "infinity"]})
    load_server(["dev", NEXT_TAG], ["understudy"])


def load_server(tags: list[str], binaries: list[str]) -> None:
    instructions = dict(re.findall(r"^(ENTRYPOINT|USER|WORKDIR) (.*)", runtime_stage(), re.MULTILINE))
    config = {
        "Entrypoint": json.loads(instructions["ENTRYPOINT"]),
        "User": instructions["USER"],
        "WorkingDir": instructions["WORKDIR"],
    }
    assemble([f"understudy:{tag}" for tag in tags], [*binaries, "tini", "sleep"], config)


def runtime_stage() -> str:
    return (DOCKER / "Dockerfile").read_text().split(" AS runtime\n")[1].split("\nFROM ")[0]


def assemble(tags: list[str], binaries: list[str], config: dict[str, Any]) -> None:
    files = {}
    for name in binaries:
        path = shutil.which(name)
        assert path, f"{name} is not in PATH"
        files[f"/bin/{Path(name).name}"] = path
        files.update({library: library for library in re.findall(r"(/\S+) \(0x", run("ldd", path))})
    certificates = "/etc/ssl/certs/ca-certificates.crt"
    files[certificates] = certificates

    with TemporaryDirectory(dir=".") as scratch:
        root = Path(scratch)
        with tarfile.open(root / "layer.tar", "w", dereference=True) as layer:
            for target, source in files.items():
                layer.add(source, target)

        digest = hashlib.sha256((root / "layer.tar").read_bytes()).hexdigest()
        image = {
            "architecture": run("dpkg", "--print-architecture").strip(),
            "os": "linux",
            "config": {**config, "Env": ["PATH=/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        manifest = [{"Config": "image.json", "RepoTags": tags, "Layers": ["layer.tar"]}]
        (root / "image.json").write_text(json.dumps(image))
        (root / "manifest.json").write_text(json.dumps(manifest))

        run("tar", "-cf", root / "image.tar", "-C", root, "layer.tar", "image.json", "manifest.json")
        run("ctr", "--namespace=k8s.io", "images", "import", root / "image.tar")

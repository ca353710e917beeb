"""Generates the package `understudy.v1` from the proto files when a wheel is built."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "understudy/v1"

# The modules of `--python_out` refuse every protobuf that is older than the one of the build. These load
# with all supported versions.
MODULE = """\
# Generated from {source}.
{imports}
from understudy._descriptors import define

define(globals(), {descriptor!r})
"""


class GenerateMessages(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root)
        # An sdist has its own copy of the files.
        protos = root / "proto" if (root / "proto").is_dir() else root.parents[1] / "proto"
        if self.target_name == "sdist":
            build_data["force_include"][str(protos / PACKAGE)] = f"proto/{PACKAGE}"
        else:
            generate(protos, root / "src")


def generate(protos: Path, output: Path) -> None:
    shutil.rmtree(output / PACKAGE, ignore_errors=True)
    sources = sorted(f"{PACKAGE}/{path.name}" for path in (protos / PACKAGE).glob("*.proto"))
    with tempfile.TemporaryDirectory() as scratch:
        descriptors = Path(scratch, "descriptors")
        flags = [f"--descriptor_set_out={descriptors}", f"--pyi_out={output}", f"--grpc_python_out={output}"]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}", *flags, *sources], check=True)
        files = FileDescriptorSet.FromString(descriptors.read_bytes()).file

    (output / PACKAGE / "__init__.py").touch()
    for file in files:
        imports = "\n".join(f"import {name.replace('.proto', '_pb2').replace('/', '.')}" for name in file.dependency)
        text = MODULE.format(source=file.name, imports=imports, descriptor=file.SerializeToString())
        (output / file.name.replace(".proto", "_pb2.py")).write_text(text)

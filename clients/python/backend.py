"""The build backend: maturin's, after the package `understudy.v1` was generated from the proto files.

As a program, it only generates that package.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import maturin
from google.protobuf.descriptor_pb2 import FileDescriptorSet

ROOT = Path(__file__).resolve().parent
PACKAGE = "understudy/v1"

# The modules of `--python_out` refuse every protobuf that is older than the one of the build. These load
# with all supported versions.
MODULE = """\
# Generated from {source}.
{imports}
from understudy._descriptors import define

define(globals(), {descriptor!r})
"""


prepare_metadata_for_build_wheel = maturin.prepare_metadata_for_build_wheel


def build_wheel(*arguments: Any, **options: Any) -> str:
    generate()
    return str(maturin.build_wheel(*arguments, **options))


def build_editable(*arguments: Any, **options: Any) -> str:
    generate()
    return str(maturin.build_editable(*arguments, **options))


def generate(protos: Path = ROOT.parents[1] / "proto", output: Path = ROOT / "src") -> None:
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


if __name__ == "__main__":
    generate()

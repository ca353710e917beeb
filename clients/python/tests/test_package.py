import re
from importlib.metadata import version

from support import ROOT

import understudy


def test_the_version_is_that_of_the_server():
    of_server = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
    assert understudy.__version__ == version("understudy-db") == of_server


def test_each_proto_file_names_its_package_for_go_and_java():
    files = {path.name: path.read_text() for path in (ROOT / "proto/understudy/v1").glob("*.proto")}
    assert files
    for option in ('go_package = "understudy/v1;understudyv1"', 'java_package = "understudy.v1"'):
        assert [name for name, text in files.items() if option not in text] == []

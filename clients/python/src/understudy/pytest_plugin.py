"""Fixtures, which pytest finds automatically. They start new servers, and `UNDERSTUDY_ENDPOINTS` names them."""

import os
from collections.abc import Iterator

import pytest

from . import _isolation as isolation
from .testing import Cluster

_CREDENTIALS = ("CLIENT_CA", "TLS_CA", "CLIENT_CERT", "CLIENT_KEY", "USER", "TOKEN")
_FIXTURES = {"understudy_server", "understudy_cluster", "understudy_session_server", "understudy_session_cluster"}
_session_endpoints: dict[str, str] = {}
"""Those of the session fixtures that are running, by their names."""


@pytest.fixture
def understudy_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A temporary Understudy cluster of one node."""
    yield from _run(1, monkeypatch)


@pytest.fixture
def understudy_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A temporary Understudy cluster of three nodes, which survives the loss of its primary."""
    yield from _run(3, monkeypatch)


@pytest.fixture(scope="session")
def understudy_session_server() -> Iterator[Cluster]:
    """Like `understudy_server`, but all tests share the node and its data."""
    yield from _run_for_session(1, "understudy_session_server")


@pytest.fixture(scope="session")
def understudy_session_cluster() -> Iterator[Cluster]:
    """Like `understudy_cluster`, but all tests share the nodes and their data."""
    yield from _run_for_session(3, "understudy_session_cluster")


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Also isolates the fixtures of a test that begin before its cluster, and end after it."""
    names = getattr(item, "fixturenames", ())
    isolation.is_enforced = not _FIXTURES.isdisjoint(names)

    # The other session fixture may have started since, and replaced the variable.
    for name, endpoints in _session_endpoints.items():
        if name in names:
            os.environ["UNDERSTUDY_ENDPOINTS"] = endpoints
    yield
    isolation.is_enforced = False


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Iterator[None]:
    """A fixture of a wider scope ends during any later test. Its teardown is isolated if its setup was."""
    was_enforced = isolation.is_enforced
    patch = pytest.MonkeyPatch()
    # Finalizers run in reverse order, so these two surround the teardown.
    request.addfinalizer(patch.undo)
    yield
    if request.scope != "function":
        request.addfinalizer(lambda: patch.setattr(isolation, "is_enforced", was_enforced))


def _run_for_session(nodes: int, name: str) -> Iterator[Cluster]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        for cluster in _run(nodes, monkeypatch):
            monkeypatch.setitem(_session_endpoints, name, cluster.endpoints)
            yield cluster


def _run(nodes: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    with Cluster(nodes) as cluster:
        monkeypatch.setenv("UNDERSTUDY_ENDPOINTS", cluster.endpoints)
        for name in _CREDENTIALS:
            monkeypatch.delenv(f"UNDERSTUDY_{name}", raising=False)
        monkeypatch.setattr(isolation, "is_environment_replaced", True)
        # A test may ask for the fixture only while it runs.
        isolation.is_enforced = True
        yield cluster

"""Fixtures, which pytest finds automatically. Each test gets new servers, and `UNDERSTUDY_ENDPOINTS` names them."""

from collections.abc import Iterator

import pytest

from ._transport import isolation
from .testing import Cluster

_CREDENTIALS = ("CLIENT_CA", "TLS_CA", "CLIENT_CERT", "CLIENT_KEY", "USER", "TOKEN")


@pytest.fixture
def understudy_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A temporary Understudy cluster of one node."""
    yield from _run(1, monkeypatch)


@pytest.fixture
def understudy_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A temporary Understudy cluster of three nodes, which survives the loss of its primary."""
    yield from _run(3, monkeypatch)


@pytest.fixture(autouse=True)
def _understudy_isolation(request: pytest.FixtureRequest) -> Iterator[None]:
    """Also covers the fixtures of a test that begin before its cluster, and end after it."""
    isolation.is_enforced = not {"understudy_server", "understudy_cluster"}.isdisjoint(request.fixturenames)
    yield
    isolation.is_enforced = False


def _run(nodes: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    with Cluster(nodes) as cluster:
        monkeypatch.setenv("UNDERSTUDY_ENDPOINTS", cluster.endpoints)
        for name in _CREDENTIALS:
            monkeypatch.delenv(f"UNDERSTUDY_{name}", raising=False)
        monkeypatch.setattr(isolation, "is_environment_replaced", True)
        # A test may ask for the fixture only while it runs.
        isolation.is_enforced = True
        yield cluster

"""Fixtures, which pytest finds automatically. Each test gets new servers, and `UNDERSTUDY_ENDPOINTS` names them."""

from collections.abc import Iterator

import pytest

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


def _run(nodes: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    with Cluster(nodes) as cluster:
        monkeypatch.setenv("UNDERSTUDY_ENDPOINTS", cluster.endpoints)
        for name in _CREDENTIALS:
            monkeypatch.delenv(f"UNDERSTUDY_{name}", raising=False)
        yield cluster

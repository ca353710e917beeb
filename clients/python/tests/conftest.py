import pytest

from understudy import Range
from understudy.testing import Cluster


@pytest.fixture(scope="module")
def server():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def db(server, monkeypatch):
    monkeypatch.setenv("UNDERSTUDY_ENDPOINTS", server.endpoints)
    with server.client() as client:
        client.delete(Range())
        yield client

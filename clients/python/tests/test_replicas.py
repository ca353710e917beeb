"""Which nodes answer reads."""

import pytest
from support import until

from understudy import Client, prefix
from understudy._transport.connection import Connection


@pytest.fixture
def readers(monkeypatch):
    """The address of each attempt at a get."""
    addresses = []
    start = Connection._start

    def noting(connection, method, *rest):
        if method == "Kv/Get":
            addresses.append(connection._address)
        return start(connection, method, *rest)

    monkeypatch.setattr(Connection, "_start", noting)
    return addresses


def test_a_client_writes_at_the_primary_and_reads_its_writes_at_standbys(understudy_cluster, readers):
    cluster = understudy_cluster
    primary = cluster.addresses[cluster.primary()]
    standbys = set(cluster.addresses.values()) - {primary}

    def nodes_of_reads(**options):
        readers.clear()
        for _ in range(6):
            assert db.increment("n") == int(db.get("n", **options))
        return set(readers)

    with Client(primary, consistency="session", read_preference="prefer_standby") as db:
        until(lambda: nodes_of_reads() == standbys)
        until(lambda: nodes_of_reads(read_preference="any") == {primary, *standbys})
        assert nodes_of_reads(read_preference="endpoints") == nodes_of_reads(consistency="linearizable") == {primary}

        for name, address in cluster.addresses.items():
            if address == min(standbys):
                cluster.kill(name)
        until(lambda: nodes_of_reads() == {max(standbys)})


def test_clients_spread_over_their_endpoints_and_need_no_primary(understudy_cluster, readers):
    cluster = understudy_cluster
    standbys = set(cluster.addresses.values()) - {cluster.addresses[cluster.primary()]}
    written = cluster.client().put("k", "v")

    def has_spread():
        with Client(sorted(standbys), discover=False, consistency="session") as db:
            assert db.get("k", token=written.token) == b"v"
        return set(readers) == standbys

    until(has_spread)
    cluster.kill_primary()
    cluster.kill_primary()
    with cluster.client(consistency="eventual", read_preference="any") as db:
        assert db.get_many(["k", "other"]) == [b"v", None]
        assert [entry.value for entry in db.scan(prefix("k"))] == [b"v"]

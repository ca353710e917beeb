"""Which nodes answer reads."""

from support import until

from understudy import Client, errors, prefix


def answers(db, **options):
    try:
        return db.get("k", timeout=0.5, **options) == b"v"
    except errors.Unavailable:
        return False


def test_a_client_writes_at_the_primary_and_reads_its_writes_at_standbys(understudy_cluster):
    cluster = understudy_cluster
    primary = cluster.primary()
    with Client(cluster.addresses[primary], consistency="session", read_preference="prefer_standby") as db:
        for preference in (None, "any", "endpoints", "primary") * 5:
            assert db.increment("n") == int(db.get("n", read_preference=preference))

        written = db.put("k", "v")
        lost, survivor = sorted(cluster.addresses.keys() - {primary})
        with Client(cluster.addresses[survivor], discover=False) as near:
            near.get("k", at=written.position)
        cluster.kill(lost)
        cluster.kill(primary)
        until(lambda: answers(db))
        assert not answers(db, read_preference="endpoints")
        assert not answers(db, consistency="linearizable")


def test_reads_need_no_primary(understudy_cluster):
    cluster = understudy_cluster
    standbys = set(cluster.addresses.values()) - {cluster.addresses[cluster.primary()]}
    written = cluster.client().put("k", "v")
    for standby in standbys:
        with Client(standby, discover=False, consistency="session") as db:
            assert db.get("k", token=written.token) == b"v"

    cluster.kill_primary()
    cluster.kill_primary()
    with cluster.client(consistency="eventual", read_preference="any") as db:
        assert db.get_many(["k", "other"]) == [b"v", None]
        assert [entry.value for entry in db.scan(prefix("k"))] == [b"v"]

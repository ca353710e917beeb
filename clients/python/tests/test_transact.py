"""The steps and results of `transact`, and reads of many keys."""

import asyncio

import pytest
from support import until

import understudy
from understudy import Range, errors, prefix


def test_increments_and_deleted_ranges_cause_no_conflict(db):
    def order(tx):
        assert tx.get_many(["open", "missing", "open"]) == [b"yes", None, b"yes"]
        tx.increment("stock", -1)
        tx.increment("stock", -2)
        tx.put("cart/early", "gone")
        tx.delete_range(prefix("cart/"))
        tx.put("cart/late", "kept")
        assert tx.get_many(["cart/early", "cart/theirs", "cart/late"]) == [None, None, b"kept"]
        db.put("stock", "10")
        db.put("cart/theirs", "gone")
        return "sold"

    db.put("open", "yes")
    done = db.transact_with(order)
    assert (done.value, done.runs) == ("sold", 1)
    assert db.get_entry("stock").version == done.position
    assert db.get("stock", consistency="session", token=done.token) == b"7"
    assert [entry.key for entry in db.scan(prefix("cart/"))] == [b"cart/late"]


def test_each_of_many_keys_that_were_read_causes_a_conflict(db):
    changed = ["a", "missing"]

    def copy(tx):
        tx.put("seen", repr(tx.get_many(["a", "missing"])))
        if changed:
            db.put(changed.pop(), "new")

    db.put("a", "old")
    assert db.transact_with(copy).runs == 3
    assert db.get("seen") == b"[b'new', b'new']"


@pytest.mark.parametrize(
    "read",
    [
        lambda tx: tx.get("n"),
        lambda tx: tx.get_many(["a", "n"]),
        lambda tx: tx.get_entry("old/1"),
        lambda tx: tx.scan(prefix("n")),
        lambda tx: tx.scan(Range("o", "")),
    ],
)
def test_what_only_the_commit_knows_cannot_be_read(db, read):
    with pytest.raises(errors.UsageError):
        db.transact(lambda tx: (tx.increment("n"), tx.delete_range(prefix("old/")), read(tx)))
    assert db.get("n") is None


def test_a_transaction_that_only_reads_has_a_token(db):
    written = db.put("k", "v")
    done = db.transact_with(lambda tx: tx.scan(Range()))
    assert done.position >= written.position
    assert db.get("k", consistency="session", token=done.token) == b"v"


def test_many_keys_are_read_at_one_position(db):
    before = db.put("a", "").position
    db.put("b", "2")
    assert db.get_many(["b", "a", "c"]) == [b"2", b"", None]
    assert db.get_many(["b", "a"], at=before) == [None, b""]
    assert db.get_many([]) == []
    with pytest.raises(TypeError, match="list"):
        db.get_many("ab")
    with pytest.raises(errors.LimitExceeded):
        db.get_many(["k"] * 10_001)


def test_conflicts_until_the_timeout_raise_their_own_exception(db):
    with pytest.raises(errors.Conflict):
        db.transact(lambda tx: (tx.get("n"), db.increment("n"), tx.put("k", "v")), timeout=2)
    assert db.get("k") is None


def test_the_time_of_a_function_postpones_the_deadline(db):
    def slow(tx):
        tx.get("k")
        db.put("timer", "", ttl=2.1)
        until(lambda: db.get("timer") is None)
        tx.put("k", "v")

    db.transact(slow, timeout=2)
    assert db.get("k") == b"v"


def test_an_outage_in_a_rerun_is_no_conflict(db):
    def disturbed(tx):
        if tx.get("k"):
            raise errors.NoPrimary("an election runs")
        db.put("k", "theirs")
        tx.put("k", "ours")

    with pytest.raises(errors.NoPrimary):
        db.transact(disturbed)


def test_the_tasks_of_a_transaction_read_and_write_side_by_side(db):
    async def copy(tx, key):
        tx.put(f"copy/{key}", await tx.get(key))

    async def main():
        async with understudy.asyncio.Client() as twin:
            await twin.transact(lambda tx: asyncio.gather(*(copy(tx, key) for key in "abc")))

    for key in "abc":
        db.put(key, key)
    asyncio.run(main())
    assert [entry.value for entry in db.scan(prefix("copy/"))] == [b"a", b"b", b"c"]

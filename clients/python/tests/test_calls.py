"""Reads, writes and streams, against one server."""

import asyncio
import inspect
import re
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import ROOT, until

import understudy
from understudy import Range, compare, errors, prefix, step


def test_the_code_of_the_manual_runs(db):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guide/python.md").read_text(), re.DOTALL)
    assert blocks
    exec("\n".join(blocks), {})


@pytest.mark.parametrize("size", [0, 4 << 20])
def test_the_smallest_and_the_largest_value(db, size):
    key = b"k" * (16 << 10)
    with db.watch(key) as watch:
        db.put(key, bytes(size))
        assert db.get(key) == bytes(size)
        assert next(watch).changes == [(key, bytes(size))]
    db.transact(lambda tx: tx.delete(tx.scan(Range(), limit=1)[0][0]))
    assert db.get(key) is None


def test_a_scan_of_several_messages(db):
    keys = [b"%04d" % number for number in range(2500)]
    db.txn(then=[step.put(key, "v") for key in keys])
    assert [entry.key for entry in db.scan(Range())] == keys
    assert [entry.key for entry in db.scan(Range(), reverse=True, limit=1500)] == keys[:999:-1]
    assert list(db.scan(Range("1", "1"))) == []
    assert db.count(prefix("1")) == 1000
    assert db.delete(prefix("2")) == 500


def test_each_step_has_its_result(db):
    steps = [step.put("a", "1"), step.increment("a", 2), step.get("a"), step.scan(Range()), step.get("b")]
    outcome = db.txn(when=[compare.exists("a")], otherwise=[*steps, step.txn(then=[step.delete("a")])])
    assert not outcome
    entry = outcome.results[2]
    assert entry.value == b"3"
    assert outcome.results == [None, 3, entry, [entry], None, (True, [1])]


def test_every_field_of_every_step_is_offered_or_left_out():
    left_out = {("range", "count_only")}  # Client.count and compare.count do that.
    steps = [
        step.get("k"),
        step.scan(Range(), limit=1, reverse=True, keys_only=True),
        step.put("k", "v", ttl=1, must_exist=True, previous=True),
        step.put("k", "", lease=1, keep_value=True),
        step.put("k", "v", keep_expiry=True),
        step.delete("k", previous=True),
        step.delete(Range(), limit=1, previous=True),
        step.increment("k", ttl=1),
        step.txn(when=[compare.exists("k")], then=[step.get("k")], otherwise=[step.get("k")]),
    ]
    bodies = [each.ListFields()[0] for each in steps]
    offered = {(kind.name, field.name) for kind, body in bodies for field, _ in body.ListFields()}
    kinds = understudy.Step.DESCRIPTOR.fields
    assert {(kind.name, field.name) for kind in kinds for field in kind.message_type.fields} - offered == left_out

    options = inspect.signature(step.put).parameters.keys()
    assert options <= inspect.signature(understudy.Client.put).parameters.keys()
    assert options - inspect.signature(understudy.Transaction.put).parameters.keys() == {"previous"}


def test_writes_return_what_they_replace(db):
    assert db.put("q/1", "old", previous=True).results == [None]
    assert db.put("q/1", "first", previous=True).results[0].value == b"old"
    db.put("q/2", "second")

    popped = db.txn(then=[step.delete(prefix("q/"), limit=1, previous=True)] * 3).results
    assert [[entry.value for entry in each.previous] for each in popped] == [[b"first"], [b"second"], []]
    assert [each.next for each in popped] == [b"q/2", None, None]


def test_a_transaction_reads_and_keeps_an_expiry(db):
    def function(tx):
        tx.put("copy", "", ttl=tx.get_entry("kept").ttl)
        tx.put("touched", "", keep_value=True, ttl=600)
        assert tx.scan(prefix("touched")) == [(b"touched", b"v")]
        tx.delete("deleted")
        for key in ("copy", "deleted", "kept"):
            tx.put(key, tx.get("touched") + b"2", keep_expiry=True)
        with pytest.raises(errors.UsageError):
            tx.get_entry("kept")

    db.txn(then=[step.put("deleted", "v", ttl=600), step.put("kept", "v", ttl=600), step.put("touched", "v")])
    db.transact(function)
    found = [(entry.value, entry.ttl is not None) for entry in db.scan(Range())]
    assert found == [(b"v2", True), (b"v2", False), (b"v2", True), (b"v", True)]

    with pytest.raises(errors.PreconditionFailed):
        db.transact(lambda tx: (tx.put("missing", "v", must_exist=True), tx.put("missing", "w")))


def test_the_scan_of_a_transaction_tells_that_there_is_more(db):
    db.txn(then=[step.put(key, "v") for key in "ab"])
    outcome = db.txn(then=[step.scan(Range(), limit=limit) for limit in (1, 2)])
    assert [entries.more for entries in outcome.results] == [True, False]


def test_a_request_id_counts_once(db):
    request_id = uuid.uuid4().bytes
    assert [db.increment("n", request_id=request_id) for _ in range(2)] == [1, 1]
    with pytest.raises(errors.RequestIdReused):
        db.increment("m", request_id=request_id)


def test_levels_of_reads_and_writes(db):
    first = db.put("k", "1")
    db.put("k", "2", durability="off")
    assert db.get("k", consistency="session") == b"2"
    assert db.get("k", consistency="eventual", max_staleness=60) == b"2"
    assert db.get_entry("k", at=first.position).version == first.position


def test_a_key_expires(db):
    db.put("long", "v", ttl=60)
    db.put("long", "w", keep_expiry=True)
    db.put("short", "v", ttl=0.05)
    until(lambda: db.get("short") is None)
    assert db.get_entry("long").ttl > 20


@pytest.mark.parametrize(
    ("meanwhile", "runs"),
    [(step.put("missing", ""), 2), (step.put("q/0", ""), 2), (step.delete("q/2"), 2), (step.put("q/3", "x"), 1)],
)
def test_a_transaction_runs_again_only_if_what_it_read_has_changed(db, meanwhile, runs):
    db.txn(then=[step.put(f"q/{number}", "v") for number in (1, 2, 3)])
    seen = []

    def function(tx):
        tx.get("missing")
        if not seen:
            db.txn(then=[meanwhile])
        tx.delete("q/1")
        seen.append(tx.scan(prefix("q/"), limit=1))

    db.transact(function)
    assert seen[0] == [(b"q/2", b"v")]
    assert len(seen) == runs


def test_a_transaction_that_fails_writes_nothing(db):
    with pytest.raises(ZeroDivisionError):
        db.transact(lambda tx: (tx.put("k", "v"), 1 / 0))
    with pytest.raises(errors.PreconditionFailed):
        db.transact(lambda tx: (tx.put("k", "v"), tx.require(compare.exists("other"))))
    with pytest.raises(errors.UsageError):
        db.transact(lambda tx: tx).put("k", "v")
    with pytest.raises(TypeError, match="generator"):
        db.transact(lambda tx: (tx.put(key, "v") for key in ["k"]))
    assert db.get("k") is None


def test_two_phase_commit(db):
    assert db.prepare("one", then=[step.put("a", "v")])
    assert db.prepare("two", then=[step.put("b", "v")])
    assert [prepared.global_id for prepared in db.list_prepared()] == ["one", "two"]
    db.commit_prepared("one")
    db.rollback_prepared("two")
    assert [entry.key for entry in db.scan(Range())] == [b"a"]


def test_the_next_consumer_gets_what_was_not_confirmed(db):
    db.create_slot("feed")
    written = [db.put(key, "v").position for key in "ab"]
    for position in written:
        with db.consume("feed") as consumer:
            assert next(commit for commit in consumer if commit.changes).position == position
            with pytest.raises(ValueError, match="only returned"):
                consumer.confirm(position._replace(lsn=position.lsn + 1))
            consumer.confirm()
        until(lambda: not any(slot.active for slot in db.list_slots() if slot.name == "feed"))
    db.drop_slot("feed")
    with pytest.raises(errors.UnknownSlot):
        db.consume("feed")


def test_a_poll_that_times_out_loses_no_change(db):
    async def main():
        async with understudy.asyncio.Client() as twin, await twin.watch("k") as watch:
            assert await watch.poll(0.01) is None
            await twin.delete("k")
            assert (await watch.poll(30)).changes == [(b"k", None)]

    with db.watch("k") as watch:
        for take in (next, lambda watch: watch.poll(30)):
            assert watch.poll(0) is None
            position = db.put("k", "v").position
            assert take(watch).position == watch.position == position
    assert watch.poll(600) is None
    asyncio.run(main())


def test_more_watches_than_one_connection_carries(db):
    position = db.put("k", "1").position
    watches = [db.watch("k", after=position) for _ in range(260)]
    db.delete("k")
    assert all(next(watch).changes == [(b"k", None)] for watch in watches)


def test_the_position_of_a_read_in_a_new_cluster_is_usable(understudy_server):
    db = understudy_server.client()
    start_of_log = understudy.Position(0, 16 << 20)
    db.put("k", "v")
    assert db.get("k", at=start_of_log) is None
    assert next(db.watch("k", after=start_of_log)).changes == [(b"k", b"v")]


def test_a_closed_iterator_returns_nothing_that_it_had_received(db):
    db.txn(then=[step.put(key, "v") for key in "ab"])
    with db.scan(Range()) as scan:
        assert next(scan).key == b"a"
    assert list(scan) == []


def test_another_thread_ends_a_watch(db):
    watches = [db.watch("k"), db.watch("k")]
    with ThreadPoolExecutor() as pool:
        first, second = (pool.submit(list, watch) for watch in watches)
        watches[0].close()
        assert first.result(30) == []
        db.close()
        assert isinstance(second.exception(30), errors.UsageError)


def test_a_cancelled_task_loses_no_change_and_leaves_the_queue_of_a_lock(db):
    async def main():
        async with understudy.asyncio.Client() as twin, await twin.watch("k") as watch, twin.lock("door"):
            for waiting in (anext(watch), twin.lock("door").acquire()):
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(waiting, 0.2)
            await twin.put("k", "v")
            assert (await anext(watch)).changes == [(b"k", b"v")]
            await asyncio.to_thread(until, lambda: db.count(prefix("door/")) == 1)

    asyncio.run(main())


def test_a_dropped_iterator_ends_its_stream(db):
    def wait_for_release():
        until(lambda: not any(slot.active for slot in db.list_slots()))

    async def main():
        async with understudy.asyncio.Client() as twin:
            await twin.consume("dropped")
            await asyncio.to_thread(wait_for_release)

    db.create_slot("dropped")
    db.consume("dropped")
    wait_for_release()
    asyncio.run(main())
    assert next(db.consume("dropped")).changes == []


def test_a_position_is_read_back_from_a_key(db):
    position = db.put("k", "v").position
    db.put("resume", str(position))
    assert understudy.Position.parse(db.get("resume")) == position
    with pytest.raises(errors.InvalidArgument):
        understudy.Position.parse(f"0/1@{2**32}")


def test_the_end_of_a_block_stores_the_last_confirmation_and_frees_the_slot(db):
    for _ in range(10):
        db.create_slot("brief")
        last = [db.put("k", "v") for _ in range(5)][-1].position
        with db.consume("brief") as consumer:
            while consumer.position < last:
                next(consumer)
                consumer.confirm()
        with understudy.Client() as other:
            (slot,) = (slot for slot in other.list_slots() if slot.name == "brief")
        assert not slot.active
        assert slot.confirmed.lsn == consumer.position.lsn
        db.drop_slot("brief")


def test_a_watch_has_previous_entries_on_request(db):
    with db.watch("k", previous=True) as watch:
        written = db.put("k", "one")
        db.delete("k")
        assert next(watch).changes[0].previous is None
        (change,) = next(watch).changes
    assert change == (b"k", None)
    assert (change.previous.value, change.previous.version) == (b"one", written.position)


def test_a_closed_watch_keeps_the_position_of_the_last_commit_that_it_has_returned(db):
    start = db.put("k", "0").position
    written = [db.put("k", "v").position for _ in range(3)]
    with db.watch("k", after=start) as watch:
        next(watch)
    assert watch.position == written[0]


def test_an_idle_watch_follows_the_position_of_the_cluster(db):
    with db.watch("k") as watch:
        position = db.put("other", "v").position
        until(lambda: watch.poll(0) is None and watch.position >= position)


def test_one_client_serves_several_event_loops(db):
    twin = understudy.asyncio.Client()
    assert [asyncio.run(twin.increment("n")) for _ in range(2)] == [1, 2]
    asyncio.run(twin.close())
    with pytest.raises(errors.UsageError, match="closed"):
        asyncio.run(twin.get("n"))


def test_a_stream_with_a_backlog_delivers_nothing_after_its_close(db):
    start = db.put("k", "v").position
    written = [db.put("k", bytes(1000)).position for _ in range(300)]
    for count in range(1, 250, 3):
        seen = []
        watch = db.watch("k", after=start)
        for commit in watch:
            seen.append(commit.position)
            if len(seen) == count:
                watch.close()
        assert seen == written[:count]
        assert watch.position == seen[-1]

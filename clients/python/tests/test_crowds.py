"""Many calls, watches and leases in one client for asyncio."""

import asyncio
import dataclasses
import pickle
import time

import pytest

import understudy
from understudy import Entry, OutcomeUnknown, errors, prefix
from understudy._transport import node, pipeline
from understudy._transport.connection import Connection
from understudy.v1.lease_pb2 import RevokeLeaseRequest


@pytest.fixture
def single_calls(monkeypatch):
    """The methods of the calls and streams that have not used a pipeline."""
    methods = []
    start = Connection._start
    monkeypatch.setattr(Connection, "_start", lambda *given: methods.append(given[1]) or start(*given))
    return methods


async def open_pipeline(db):
    while not any(each._stream and each._stream.is_open for each in db._session.router._pipelines.values()):
        await db.get("k")


def run(main, **options):
    async def with_client():
        async with understudy.asyncio.Client(**options) as db:
            await asyncio.wait_for(main(db), 100)

    asyncio.run(with_client())


def test_only_small_calls_that_cannot_wait_use_the_pipeline(db, single_calls):
    async def main(db):
        await open_pipeline(db)
        single_calls.clear()
        written = await db.put("k", "v")
        assert await asyncio.gather(db.get("k"), db.get_many(["k"]), db.increment("n")) == [b"v", [b"v"], 1]
        assert [entry.key async for entry in await db.scan(prefix(""), limit=9, reverse=True)] == [b"n", b"k"]
        with pytest.raises(errors.NotANumber):
            await db.increment("k")
        assert not [method for method in single_calls if method.startswith("Kv/")]

        await db.put("large", bytes(100_000))
        await db.get("k", at=written.position)
        (await db.scan(prefix("k"))).close()
        assert [method for method in single_calls if method.startswith("Kv/")] == ["Kv/Txn", "Kv/Get", "Kv/Scan"]

    run(main)


def test_more_calls_and_larger_answers_than_a_pipeline_takes(db):
    async def main(db):
        await open_pipeline(db)
        assert sorted(await asyncio.gather(*(db.increment("n") for _ in range(1500)))) == list(range(1, 1501))
        await asyncio.gather(*(db.put(f"large/{number}", bytes(60_000)) for number in range(100)))
        assert len([entry async for entry in await db.scan(prefix("large/"), limit=100)]) == 100

    run(main)


def test_a_call_that_is_cancelled_in_the_queue_is_not_sent(db):
    async def main(db):
        await open_pipeline(db)
        call = asyncio.create_task(db.increment("n"))
        await asyncio.sleep(0)
        call.cancel()
        assert await db.increment("n") == 1

        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            if "Pipeline" in repr(task) or "_Stream" in repr(task):
                task.cancel()
        assert await db.increment("n") == 2

    run(main)


def test_a_cancelled_write_that_waits_in_the_node_ends_its_stream(db):
    async def main(db):
        await db.prepare("locking", then=[understudy.step.put("locked", "")])
        await open_pipeline(db)
        (stream,) = (each._stream for each in db._session.router._pipelines.values())
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(db.put("locked", "late"), 0.1)
        while stream._call is not None:
            await db.get("k")
        await db.rollback_prepared("locking")
        assert await db.put("locked", "new")

    run(main)
    assert db.get("locked") == b"new"


def test_a_pipelined_write_keeps_its_deadline_and_can_be_resolved(understudy_server, monkeypatch):
    async def main(db):
        await open_pipeline(db)
        await asyncio.to_thread(understudy_server.freeze_primary)
        with pytest.raises(OutcomeUnknown) as raised:
            await db.increment("n", timeout=0.3)
        await asyncio.to_thread(understudy_server.heal)
        assert (await db.resolve(raised.value)).results == [1]

    monkeypatch.setattr(pipeline, "KEEPING_CALLS", 0)
    run(main)


def test_quiet_watches_and_many_leases_survive_failovers(understudy_cluster, monkeypatch, single_calls):
    async def main(db):
        leases = await asyncio.gather(*(db.lease(9) for _ in range(200)))
        watches = [await db.watch(f"k/{number}") for number in range(20)]
        assert [watch._stream.is_quiet for watch in watches] == [False] * 4 + [True] * 16
        revoked = leases.pop()
        await db._session.router.write("Leases/Revoke", RevokeLeaseRequest(lease=revoked.id), 30)

        for fault in (understudy_cluster.freeze_primary, understudy_cluster.kill_primary):
            # Only the quiet watches wait, so no other call can notice the fault for them.
            commits = asyncio.gather(*map(anext, watches[4:]))
            await asyncio.to_thread(understudy_cluster.heal)
            await asyncio.to_thread(fault)
            steps = [understudy.step.put(f"k/{number}", fault.__name__) for number in range(20)]
            with understudy_cluster.client() as other:
                written = await asyncio.to_thread(other.txn, then=steps)
            assert {commit.position for commit in await commits} == {written.position}

        granted_until = time.monotonic()
        while revoked.remaining() or min(lease.remaining() for lease in leases) < 8.9 - (
            time.monotonic() - granted_until
        ):
            assert all(lease.remaining() for lease in leases)
            await asyncio.sleep(0.05)
        await asyncio.gather(*(db.put(f"held/{lease.id}", "", lease=lease.id) for lease in leases))
        assert 0 < single_calls.count("Leases/KeepAliveMany") < len(leases)

    monkeypatch.setattr(node, "STREAMS_MAX", 4)
    run(main)


def test_an_entry_is_a_frozen_dataclass(db):
    db.put("k", "v")
    entry = db.get_entry("k")
    built = Entry(**dataclasses.asdict(entry))
    assert type(entry) is Entry
    assert {entry, built, pickle.loads(pickle.dumps(entry)), dataclasses.replace(entry)} == {built}
    with pytest.raises(dataclasses.FrozenInstanceError):
        entry.value = b""

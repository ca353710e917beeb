"""Many calls, watches and leases in one client for asyncio."""

import asyncio
import dataclasses
import pickle
import time

import pytest
from support import command

import understudy
from understudy import Entry, OutcomeUnknown, errors, prefix


async def open_pipeline(db):
    """Frequent calls open it."""
    for _ in range(100):
        await db.get("k")


def run(main, **options):
    async def with_client():
        async with understudy.asyncio.Client(**options) as db:
            await asyncio.wait_for(main(db), 100)

    asyncio.run(with_client())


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

    run(main)


def test_a_cancelled_write_leaves_the_others_their_answers(db):
    async def main(db):
        await db.put("word", "text")
        await db.prepare("locking", then=[understudy.step.put(key, "text") for key in ("locked", "word")])
        await open_pipeline(db)
        other = asyncio.create_task(db.increment("word"))
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(db.put("locked", "late"), 0.1)
        await db.rollback_prepared("locking")
        with pytest.raises(errors.NotANumber):
            await other

    run(main)


def test_a_pipelined_write_keeps_its_deadline_and_can_be_resolved(understudy_server):
    async def main(db):
        await open_pipeline(db)
        await asyncio.to_thread(understudy_server.freeze_primary)
        with pytest.raises(OutcomeUnknown) as raised:
            await db.increment("n", timeout=0.3)
        await asyncio.to_thread(understudy_server.heal)
        assert (await db.resolve(raised.value)).results == [1]

    run(main)


def test_quiet_watches_and_many_leases_survive_failovers(understudy_cluster):
    async def main(db):
        leases = await asyncio.gather(*(db.lease(9) for _ in range(200)))
        watches = [await db.watch(f"k/{number}") for number in range(300)]
        revoked = leases.pop()
        await asyncio.to_thread(command, "lease", "revoke", f"{revoked.id:016x}")

        for fault in (understudy_cluster.freeze_primary, understudy_cluster.kill_primary):
            commits = asyncio.gather(*map(anext, watches))
            await asyncio.to_thread(understudy_cluster.heal)
            await asyncio.to_thread(fault)
            steps = [understudy.step.put(f"k/{number}", fault.__name__) for number in range(300)]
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

    run(main)


def test_an_entry_is_a_frozen_dataclass(db):
    db.put("k", "v")
    entry = db.get_entry("k")
    built = Entry(**dataclasses.asdict(entry))
    assert type(entry) is Entry
    assert {entry, built, pickle.loads(pickle.dumps(entry)), dataclasses.replace(entry)} == {built}
    with pytest.raises(dataclasses.FrozenInstanceError):
        entry.value = b""

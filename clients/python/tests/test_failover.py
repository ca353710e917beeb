"""Programs through kills and freezes of the primary."""

import asyncio
import logging
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import ROOT, command, until

import understudy
from understudy import Client, OutcomeUnknown, Range, errors, prefix, step


class Programs:
    """Each list grows while its program works."""

    def __init__(self, db):
        self.db = db
        self.stop = threading.Event()
        self.counted = []
        self.counted_in_tasks = []
        self.tokens = []
        self.watched = []
        self.consumed = []

    def count(self):
        while not self.stop.is_set():
            self.counted.append(self.db.increment("counter"))

    async def count_in_tasks(self):
        async def count(db):
            while not self.stop.is_set():
                self.counted_in_tasks.append(await db.increment("counter"))

        async with understudy.asyncio.Client() as db, await db.watch("counter") as watch:
            tasks = asyncio.gather(count(db), count(db))
            values = [int((await anext(watch)).changes[0].value)]
            async for commit in watch:
                assert int(commit.changes[0].value) == values[-1] + 1
                values.append(values[-1] + 1)
                if self.stop.is_set():
                    break
            await tasks

    def hold_lock(self):
        while not self.stop.is_set():
            with self.db.lock("door") as lock:
                # Only the lock keeps this update from being lost.
                assert self.db.put("turns", str(int(self.db.get("turns") or 0) + 1), when=[lock.guard])
                self.tokens.append(lock.token)

    def follow(self, feed, changes):
        for commit in feed:
            changes.extend(commit.changes)

    def wait_for_progress(self, running):
        for values in (self.counted, self.counted_in_tasks, self.tokens, self.watched, self.consumed):
            goal = len(values) + 5
            until(lambda values=values, goal=goal: len(values) > goal or any(each.done() for each in running))


def test_counters_locks_watches_and_slots_are_exact(understudy_cluster, caplog):
    caplog.set_level(logging.INFO, "understudy")
    cluster = understudy_cluster
    db = cluster.client()
    programs = Programs(db)
    db.create_slot("copy")
    with ThreadPoolExecutor(8) as pool, db.watch(Range()) as watch, db.consume("copy") as consumer:
        followers = [
            pool.submit(programs.follow, watch, programs.watched),
            pool.submit(programs.follow, consumer, programs.consumed),
        ]
        writers = [pool.submit(program) for program in (programs.count, programs.hold_lock) * 2]
        writers.append(pool.submit(asyncio.run, programs.count_in_tasks()))
        try:
            for fault in (cluster.kill_primary, cluster.freeze_primary):
                cluster.heal()
                programs.wait_for_progress(writers + followers)
                assert fault() != cluster.primary()
                programs.wait_for_progress(writers + followers)
        finally:
            programs.stop.set()
            # This wakes the watch of the tasks.
            programs.counted.append(db.increment("counter"))

        for writer in writers:
            writer.result()
        db.put("end", "")
        until(lambda: programs.watched[-1].key == programs.consumed[-1].key == b"end")

    numbers = list(range(1, int(db.get("counter")) + 1))
    assert sorted(programs.counted + programs.counted_in_tasks) == numbers
    assert programs.tokens == sorted(set(programs.tokens))
    assert int(db.get("turns")) == len(programs.tokens)
    assert [int(value) for key, value in programs.watched if key == b"counter"] == numbers
    assert programs.consumed == programs.watched
    assert any(record.levelno == logging.INFO and "primary has changed" in record.message for record in caplog.records)
    copy = {key: value for key, value in dict(programs.watched).items() if value is not None}
    assert copy == {entry.key: entry.value for entry in db.scan(Range())}


def test_the_job_queue_completes_each_job_once(understudy_cluster, tmp_path):
    cluster = understudy_cluster
    db = cluster.client()
    example = ROOT / "examples/python/job_queue.py"
    assert len(example.read_text().splitlines()) <= 30

    # A job that somebody else has claimed keeps the workers running.
    db.txn(then=[step.put("jobs/last", "work"), step.put("claims/jobs/last", "")])
    jobs = ["jobs/last"]
    workers = [subprocess.Popen([sys.executable, example], cwd=tmp_path, stdout=subprocess.PIPE) for _ in range(2)]
    try:
        for fault in (cluster.kill_primary, cluster.freeze_primary):
            cluster.heal()
            added = [f"jobs/{fault.__name__}/{number}" for number in range(100)]
            jobs += added
            with db.watch(prefix("done/")) as watch:
                db.txn(then=[step.put(job, "work") for job in added])
                next(watch)
            fault()
        db.delete("claims/jobs/last")
        printed = b"".join(worker.communicate(timeout=60)[0] for worker in workers)
    finally:
        for worker in workers:
            worker.kill()

    assert [worker.returncode for worker in workers] == [0, 0]
    assert sorted(printed.decode().split()) == sorted(jobs)
    assert [(entry.value, entry.write_count) for entry in db.scan(prefix("done/"))] == [(b"WORK", 1)] * len(jobs)


def test_one_address_is_enough(understudy_cluster):
    cluster = understudy_cluster
    primary = cluster.primary()
    standby = next(address for name, address in cluster.addresses.items() if name != primary)
    with Client(standby) as finding, Client(standby, discover=False) as staying:
        assert finding.increment("n") == 1
        assert staying.get("k", consistency="session", token=finding.put("k", "v").token) == b"v"
        assert staying.get("n") == b"1"

        command("config", "set", "forward_to_primary=off")
        until(lambda: not staying.status().relays)
        with pytest.raises(errors.NotPrimary):
            staying.get("n", timeout=1)
        with Client(standby, discover=False, consistency="eventual") as near, near.watch("color") as watch:
            finding.put("color", "red")
            assert next(watch).changes == [(b"color", b"red")]

        command("config", "set", "forward_to_primary=on")
        assert staying.increment("n") == 2
        staying.create_slot("copy")
        staying.put("k", "relayed")
        with staying.consume("copy") as consumer:
            assert next(consumer).changes[0].value == b"relayed"
        cluster.kill_primary()
        assert staying.increment("n") == 3
        assert finding.increment("n") == 4


def test_an_outage_ends_a_lock_and_leaves_an_outcome_that_can_be_resolved(understudy_server):
    db = understudy_server.client()
    lock = db.lock("door", ttl=2)
    lock.acquire()
    understudy_server.freeze_primary()
    with pytest.raises(OutcomeUnknown) as raised:
        db.increment("n", timeout=0.3)
    until(lambda: lock.lease.remaining() == 0)

    understudy_server.heal()
    assert db.resolve(raised.value).results == [1]
    assert db.resolve(raised.value).already_done
    with pytest.raises(errors.LockLost):
        lock.release()


def test_a_write_in_flight_is_unknown_when_its_client_is_closed(understudy_server):
    async def main():
        async with understudy.asyncio.Client() as db:
            await db.put("k", "v")
            await asyncio.to_thread(understudy_server.freeze_primary)
            calls = asyncio.gather(db.increment("n"), db.get("n"), return_exceptions=True)
            with pytest.raises(errors.Unavailable):
                await db.get("n", timeout=0.1)
        return await calls

    write, read = asyncio.run(main())
    assert (type(write), type(read)) == (OutcomeUnknown, errors.UsageError)
    understudy_server.heal()
    assert understudy_server.client().resolve(write).results == [1]


def test_an_eventual_read_leaves_a_frozen_primary(understudy_cluster):
    db = understudy_cluster.client(consistency="eventual")
    db.put("k", "v", durability="remote_apply")
    command("config", "set", "primary_timeout=60s")
    understudy_cluster.freeze_primary()
    until(lambda: db.get("k", timeout=20) == b"v")

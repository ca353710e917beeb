"""Leases, locks and elections, against one server."""

import asyncio
import gc
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import command, until

import understudy
from understudy import errors, prefix


def test_a_lease_outlasts_its_ttl_until_its_block_ends(db):
    with db.lease(2) as lease:
        db.put("kept", "v", lease=lease.id)
        db.put("timer", "v", ttl=2.3)
        until(lambda: db.get("timer") is None)
        assert db.get_entry("kept").lease == lease.id
    assert lease.remaining() == 0
    assert db.get("kept") is None


def test_locks_exclude_those_of_the_rust_client_and_share_their_tokens(db):
    with db.lock("door") as lock:
        token = lock.token
        assert command("lock", "door", "--try", "--", "true", check=False).returncode == 3

    script = "import os, understudy as u; print(u.Client().lock('door').acquire(False), os.environ[%r])"
    printed = command("lock", "door", "--", sys.executable, "-c", script % "UNDERSTUDY_FENCING_REVISION").stdout.split()
    assert printed[0] == "False"
    with db.lock("door") as lock:
        assert token < int(printed[1]) < lock.token


def test_only_contenders_hold_up_a_lock(db):
    db.put("door/cafe", "of the application")
    with db.lock("door/inner"), db.lock("door", blocking_timeout=0):
        with pytest.raises(errors.LockTimeout), db.lock("door", blocking_timeout=0.2):
            pass
        assert db.count(prefix("door/")) == 3

    with db.lease(30) as lease:
        db.put(f"door/{lease.id:x}", "as a client of etcd writes it", lease=lease.id)
        assert not db.lock("door").acquire(blocking=False)


def test_a_numbered_key_is_no_contender_or_the_error_names_it(db):
    key = "feed/1798818147710920"
    db.put(key, "an event")
    command("lock", "feed", "--try", "--", "true")
    with db.lock("feed", blocking_timeout=30):
        assert db.count(prefix("feed/")) == 2

    db.put(key, "now it could be a holder that has overwritten its key")
    assert key in command("lock", "feed", "--", "true", check=False, stderr=subprocess.PIPE).stderr
    with pytest.raises(errors.PreconditionFailed, match=key):
        db.lock("feed").acquire()
    assert db.count(prefix("feed/")) == 1


def test_a_broken_lock_guards_nothing(db):
    lock = db.lock("door")
    assert lock.acquire()
    assert lock.owned()
    with pytest.raises(errors.UsageError):
        lock.acquire()

    db.delete(prefix("door/"))
    assert not db.put("k", "v", when=[lock.guard])
    with pytest.raises(errors.LockLost):
        lock.release()


def test_candidates_lead_in_the_order_of_their_arrival(db):
    leaders = []

    def lead(name):
        with db.election("chief", name):
            leaders.append(db.leader("chief"))

    with ThreadPoolExecutor() as pool, db.election("chief", "a") as first:
        for count, name in enumerate("bcd", 2):
            pool.submit(lead, name)
            until(lambda count=count: db.count(prefix("chief/")) == count)
        first.proclaim("A")
        assert db.leader("chief") == b"A"
    assert leaders == [b"b", b"c", b"d"]
    assert db.leader("chief") is None


@pytest.mark.parametrize("role", ["holder", "waiter", "lease"])
@pytest.mark.parametrize("at_every_await", [True, False])
def test_a_cancelled_task_holds_nothing(db, role, at_every_await):
    async def work(twin):
        async with await twin.lease(600) if role == "lease" else twin.lock("door", ttl=600) as held:
            if role == "lease":
                await twin.put("door/key", "", lease=held.id)
            entered.append(True)
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)

    async def main():
        async with understudy.asyncio.Client() as twin:
            task = asyncio.create_task(work(twin))
            await asyncio.to_thread(until, lambda: entered or db.count(prefix("door/")) == 2)
            while task.cancel() and at_every_await:
                await asyncio.sleep(0)

    entered = []
    others = db.lock("door", ttl=600).acquire() if role == "waiter" else 0
    asyncio.run(main())
    assert db.count(prefix("door/")) == others


def test_an_entered_lock_stays_held_without_a_reference(db):
    lease = db.lock("door", ttl=6).__enter__().lease
    understudy.Client().lock("gate", ttl=6).acquire()
    gc.collect()

    granted_until = time.monotonic() + lease.remaining()
    until(lambda: time.monotonic() + lease.remaining() > granted_until + 1)
    assert not db.lock("door").acquire(blocking=False)
    assert not db.lock("gate").acquire(blocking=False)


def test_a_closed_client_leaves_its_locks_to_expire(db):
    with understudy.Client() as other:
        lock = other.lock("door", ttl=600)
        lock.acquire()
    assert lock.lease.remaining() == 0
    assert lock.lost()
    assert not lock.owned()
    with pytest.raises(errors.LockLost):
        lock.release()
    assert db.count(prefix("door/")) == 1


def test_an_observer_that_pauses_gets_the_present_leader(db):
    with db.observe("boss") as leaders, db.observe("boss") as eager:
        assert next(leaders) is next(eager) is None
        with db.election("boss", "gone"):
            assert next(eager) == b"gone"
        with db.election("boss", "present"):
            assert next(leaders) == b"present"


def test_a_leader_learns_of_its_loss_and_observers_of_each_leader(db):
    with db.observe("boss") as leaders, ThreadPoolExecutor(1) as pool:
        assert next(leaders) is None
        first = db.election("boss", "one", ttl=600)
        second = db.election("boss", "two", ttl=600)
        first.acquire()
        assert next(leaders) == b"one"
        first.proclaim("uno")
        assert next(leaders) == b"uno"
        assert not first.lost(timeout=0.05)

        key = next(db.scan(prefix("boss/"))).key
        campaign = pool.submit(second.acquire)
        until(lambda: db.count(prefix("boss/")) == 2)
        db.delete(key)
        assert first.lost()
        assert campaign.result()
        assert next(leaders) == b"two"
        second.release()
        assert next(leaders) is None


def test_a_contender_that_leaves_the_middle_of_the_queue_hands_nothing_over(db):
    with ThreadPoolExecutor(2) as pool:
        with db.lock("door"), db.lease(600) as middle:
            db.put(b"door/%016x" % middle.id, "", lease=middle.id)
            last = pool.submit(db.lock("door").acquire, blocking_timeout=2)
            until(lambda: db.count(prefix("door/")) == 3)
            middle.revoke()
            assert not last.result()
        assert db.count(prefix("door/")) == 0

"""The requests of one call share its deadline. Each request here uses up 100 seconds of a false clock."""

import asyncio
import time
from types import SimpleNamespace

import pytest

import understudy
from understudy import Client, Range, _lease, _lock, _session, _streams, _transaction, errors
from understudy._transport.router import Router


@pytest.fixture
def deadlines(db, monkeypatch):
    """The deadline of each request, by that clock."""
    noted = []
    clock = SimpleNamespace(time=time.time, time_ns=time.time_ns, clock_gettime=lambda _: 0, CLOCK_MONOTONIC=0)
    clock.monotonic = lambda: began + 100 * len(noted)
    began = round(time.monotonic())
    for module in (_lease, _lock, _session, _streams, _transaction):
        monkeypatch.setattr(module, "time", clock)

    def noting(send):
        def call(router, method, request, limit, *rest):
            deadline = limit if send.__name__ == "open" else clock.monotonic() + limit
            noted.append(deadline - began)
            return send(router, method, request, limit, *rest)

        return call

    for name in ("call", "open", "write"):
        monkeypatch.setattr(Router, name, noting(getattr(Router, name)))
    return noted


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda db: db.watch("k"), [1000] * 2),
        (lambda db: db.transact(lambda tx: (tx.get("k"), tx.scan(Range()), tx.put("k", "v"))), [1000] * 3),
        (lambda db: db.lock("door", ttl=5000).acquire(blocking_timeout=500), [500.5] * 3),
        (lambda db: db.lock("door", ttl=5000).acquire(blocking=False), [1000] * 3),
        (lambda db: db.lock("door", ttl=5000, blocking_timeout=500).acquire(blocking=False), [500.5] * 3),
    ],
)
def test_the_requests_of_a_call_have_one_deadline(deadlines, call, expected):
    with Client(timeout=1000) as db:
        call(db)
    assert deadlines == expected


def test_a_release_has_one_deadline(deadlines):
    with Client(timeout=1000) as db, db.lock("door", ttl=5000):
        pass
    assert deadlines[3:] == [1300] * 2


def test_a_transaction_does_not_commit_after_its_deadline(db, deadlines):
    with pytest.raises(errors.Unavailable, match="timeout"):
        db.transact(lambda tx: (tx.get("k"), tx.put("k", "v")), timeout=50)
    assert db.get("k") is None


def test_the_time_of_a_function_postpones_the_deadline(db, deadlines):
    def slow(tx):
        for key in "ab":
            tx.get(key)
            deadlines.extend([None] * 10)
        tx.put("k", "v")

    db.transact(slow, timeout=500)
    assert list(filter(None, deadlines)) == [500, 1500, 2500]
    assert db.get("k") == b"v"


def test_concurrent_reads_do_not_postpone_the_deadline(deadlines):
    async def main():
        async with understudy.asyncio.Client() as db:
            await db.transact(lambda tx: asyncio.gather(*map(tx.get, "abc")), timeout=1000)

    asyncio.run(main())
    assert set(deadlines) == {1000}


@pytest.mark.parametrize(("timeout", "error"), [(250, errors.Conflict), (500, errors.NoPrimary)])
def test_an_outage_in_a_rerun_is_no_conflict(db, deadlines, timeout, error):
    def disturbed(tx):
        if tx.get("k"):
            raise errors.NoPrimary("an election runs")
        db.put("k", "theirs")
        tx.put("k", "ours")

    with pytest.raises(error):
        db.transact(disturbed, timeout=timeout)


def test_a_wait_for_a_lock_ends_without_an_error(deadlines):
    with Client(timeout=1000) as db, db.lock("door", ttl=5000):
        assert not db.lock("door", ttl=5000).acquire(blocking_timeout=350)


def test_a_message_that_was_cut_off_gets_twice_the_time(monkeypatch):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(_streams, "time", SimpleNamespace(monotonic=lambda: clock.now))
    limits = []

    async def read(deadline):
        limits.append(deadline - clock.now)
        clock.now = deadline
        raise errors.Unavailable("no answer")

    feed = _streams.Scan(None, None, 50, False)
    for _ in range(5):
        with pytest.raises(errors.Unavailable):
            asyncio.run(feed._read(SimpleNamespace(read=read), float("inf")))
    assert limits == [50, 100, 200, 300, 300]

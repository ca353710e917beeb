"""One client for asyncio with many contenders for a lock, and with many leases and watches through failovers.

Usage: UNDERSTUDY_BIN=target/release/understudy python benches/python/crowds.py
"""

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable
from statistics import median
from typing import TypeVar

from understudy import prefix, step
from understudy.asyncio import Client
from understudy.testing import Cluster

T = TypeVar("T")

AT_ONCE = 200
LEASE_TTL = 15


async def many(count: int, call: Callable[[int], Awaitable[T]]) -> list[T]:
    results: list[T] = []
    for start in range(0, count, AT_ONCE):
        results += await asyncio.gather(*map(call, range(start, min(start + AT_ONCE, count))))
    return results


async def handover(db: Client, contenders: int) -> float:
    """The median seconds from one holder to the next, while the queue has at least half of the contenders."""
    times = []

    async def contend() -> None:
        async with db.lock("door", ttl=60):
            times.append(time.monotonic())

    async with db.lock("door", ttl=60):
        queue = asyncio.gather(*(contend() for _ in range(contenders)))
        while await db.count(prefix("door/")) <= contenders:
            await asyncio.sleep(0.5)
    await queue
    return median(times[number + 1] - times[number] for number in range(contenders // 2))


async def through_failovers(cluster: Cluster, db: Client, count: int) -> None:
    began = time.monotonic()
    leases = await many(count, lambda _: db.lease(LEASE_TTL))
    await many(count, lambda number: db.put(f"held/{number}", "", lease=leases[number].id))
    print(f"{count} leases with a key each: {time.monotonic() - began:.1f} s")
    watches = await many(count, lambda number: db.watch(f"watched/{number}"))

    for fault in (cluster.kill_primary, cluster.freeze_primary):
        commits = asyncio.gather(*map(anext, watches))
        await asyncio.to_thread(cluster.heal)
        await asyncio.to_thread(fault)
        began = time.monotonic()
        await db.txn(then=[step.put(f"watched/{number}", "") for number in range(count)])
        await commits
        print(f"{fault.__name__}: {count} watches have the next commit after {time.monotonic() - began:.1f} s")

    await asyncio.sleep(LEASE_TTL)
    alive = sum(lease.remaining() > 0 for lease in leases)
    print(f"a TTL later: {alive} leases are alive, with {await db.count(prefix('held/'))} keys")


async def run(cluster: Cluster, count: int) -> None:
    async with Client(cluster.endpoints) as db:
        for contenders in (10, 100, 500):
            print(f"{contenders} contenders: {await handover(db, contenders) * 1000:.1f} ms a handover")
        await through_failovers(cluster, db, count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000, help="of the leases, and of the watches")
    with Cluster(flags=["--memory", "2GiB"]) as cluster:
        asyncio.run(run(cluster, parser.parse_args().count))


if __name__ == "__main__":
    main()

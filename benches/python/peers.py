"""Compares the Python client with asyncpg, psycopg and redis-py. Each system has three nodes, and a put waits for two.

Usage: pip install -r benches/python/requirements.txt
       UNDERSTUDY_BIN=target/release/understudy python benches/python/peers.py --postgres PATH --redis PATH

Each caller of a peer has a connection of its own, and prepared statements, so no pool slows it down.
"""

import argparse
import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

import asyncpg
import psycopg
import redis.asyncio
import servers

import understudy
from understudy import Range, step
from understudy.testing import Cluster

KEYS = [b"key%08d" % number for number in range(10_000)]
CALLERS = 64
PAGE = 50
TURNS = 5
"""The systems take turns, so that a change in the machine's speed affects all."""
GET = "SELECT value FROM kv WHERE key = $1"
PUT = "INSERT INTO kv VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
SCAN = f"SELECT key, value FROM kv WHERE key >= $1 ORDER BY key LIMIT {PAGE}"

Call = Callable[[bytes], Awaitable[Any]]
Calls = dict[str, Call]


def ours(db: understudy.asyncio.Client, value: bytes) -> Calls:
    async def scan(key: bytes) -> object:
        return [entry async for entry in await db.scan(Range(key), limit=PAGE)]

    return {"get": db.get, "put": lambda key: db.put(key, value), "scan": scan}


def with_asyncpg(connection: Any, value: bytes) -> Calls:
    return {
        "get": lambda key: connection.fetchval(GET, key),
        "put": lambda key: connection.execute(PUT, key, value),
        "scan": lambda key: connection.fetch(SCAN, key),
    }


def with_psycopg(connection: Any, value: bytes) -> Calls:
    cursor = psycopg.AsyncRawCursor(connection)

    async def rows(query: str, key: bytes) -> object:
        return await (await cursor.execute(query, [key], prepare=True, binary=True)).fetchall()

    return {
        "get": lambda key: rows(GET, key),
        "put": lambda key: cursor.execute(PUT, [key, value], prepare=True),
        "scan": lambda key: rows(SCAN, key),
    }


def with_redis(client: Any, value: bytes) -> Calls:
    """A sorted set whose members hold the values too lets a scan be one command."""
    return {
        "get": client.get,
        "put": lambda key: client.pipeline(transaction=False).set(key, value).wait(1, 0).execute(),
        "scan": lambda key: client.zrangebylex("sorted", b"[" + key, "+", 0, PAGE),
    }


async def rate(calls: list[Call], seconds: float) -> float:
    async def repeat(call: Call) -> int:
        count = 0
        while time.monotonic() < began + seconds:
            await call(random.choice(KEYS))
            count += 1
        return count

    began = time.monotonic()
    return sum(await asyncio.gather(*map(repeat, calls))) / (time.monotonic() - began)


async def compare(endpoints: str, postgres_url: str, redis_url: str, size: int, seconds: float) -> None:
    value = random.randbytes(size)
    async with AsyncExitStack() as cleanup:
        db = await cleanup.enter_async_context(understudy.asyncio.Client(endpoints))
        systems = {"ours": [ours(db, value)] * CALLERS, "asyncpg": [], "psycopg": [], "redis-py": []}
        for _ in range(CALLERS):
            first = await asyncpg.connect(postgres_url)
            second = await psycopg.AsyncConnection.connect(postgres_url, autocommit=True)
            third = redis.asyncio.from_url(redis_url)
            for close in (first.close, second.close, third.aclose):
                cleanup.push_async_callback(close)
            systems["asyncpg"].append(with_asyncpg(first, value))
            systems["psycopg"].append(with_psycopg(second, value))
            systems["redis-py"].append(with_redis(third, value))

        await first.execute("DROP TABLE IF EXISTS kv; CREATE TABLE kv (key bytea PRIMARY KEY, value bytea NOT NULL)")
        await first.copy_records_to_table("kv", records=[(key, value) for key in KEYS])
        await first.execute("VACUUM ANALYZE kv")
        await third.flushall()
        for batch in (KEYS[start : start + 1000] for start in range(0, len(KEYS), 1000)):
            await db.txn(then=[step.put(key, value) for key in batch])
            await third.mset(dict.fromkeys(batch, value))
            await third.zadd("sorted", {key + value: 0 for key in batch})

        for name in ("get", "scan", "put"):
            for callers in (1, CALLERS):
                turns: dict[str, list[float]] = {system: [] for system in systems}
                for system in list(systems) * TURNS:
                    calls = [each[name] for each in systems[system][:callers]]
                    turns[system].append(await rate(calls, seconds / TURNS))

                rates = [median(each) for each in turns.values()]
                cells = " | ".join(f"{each:,.0f}" for each in rates)
                print(f"| {name} | {size} | {callers} | {cells} | {rates[0] / max(rates[1:]):.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--postgres", type=Path, required=True, help="the path of postgres")
    parser.add_argument("--redis", type=Path, required=True, help="the path of redis-server")
    parser.add_argument("--sizes", type=int, nargs="+", default=[100, 1000], help="of the values")
    parser.add_argument("--seconds", type=float, default=2.5, help="for each rate")
    options = parser.parse_args()

    print("| call | bytes | tasks | ours | asyncpg | psycopg | redis-py | share of the best |\n" + "|---" * 8 + "|")
    with Cluster() as cluster, servers.postgres(options.postgres) as postgres, servers.redis(options.redis) as url:
        for size in options.sizes:
            asyncio.run(compare(cluster.endpoints, postgres, url, size, options.seconds))


if __name__ == "__main__":
    main()

"""Compares the Python client with asyncpg, psycopg and redis-py. Each system has three nodes, and a put waits for two.

Usage: pip install -r benches/python/requirements.txt
       UNDERSTUDY_BIN=target/release/understudy python benches/python/peers.py --postgres PATH --redis PATH

Each caller of a peer has a connection of its own, and prepared statements, so no pool slows it down. Threads
use the blocking clients, which asyncpg lacks.
"""

import argparse
import asyncio
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import asyncpg
import psycopg
import redis
import redis.asyncio
import servers

import understudy
from understudy import Range, step
from understudy.testing import Cluster

KEYS = [b"key%08d" % number for number in range(10_000)]
TASKS = 64
THREADS = 16
PAGE = 50
SYSTEMS = ("ours", "asyncpg", "psycopg", "redis-py")
TURNS = 5
"""The systems take turns, so that a change in the machine's speed affects all."""
GET = "SELECT value FROM kv WHERE key = $1"
PUT = "INSERT INTO kv VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
SCAN = f"SELECT key, value FROM kv WHERE key >= $1 ORDER BY key LIMIT {PAGE}"

Call = Callable[[bytes], Any]
"""Returns an awaitable, unless it is for a thread."""
Calls = dict[str, Call]


def ours(db: understudy.asyncio.Client, value: bytes) -> Calls:
    async def scan(key: bytes) -> object:
        return [entry async for entry in await db.scan(Range(key), limit=PAGE)]

    return {"get": db.get, "put": lambda key: db.put(key, value), "scan": scan}


def ours_blocking(db: understudy.Client, value: bytes) -> Calls:
    return {
        "get": db.get,
        "put": lambda key: db.put(key, value),
        "scan": lambda key: list(db.scan(Range(key), limit=PAGE)),
    }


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


def with_blocking_psycopg(connection: Any, value: bytes) -> Calls:
    cursor = psycopg.RawCursor(connection)
    return {
        "get": lambda key: cursor.execute(GET, [key], prepare=True, binary=True).fetchall(),
        "put": lambda key: cursor.execute(PUT, [key, value], prepare=True),
        "scan": lambda key: cursor.execute(SCAN, [key], prepare=True, binary=True).fetchall(),
    }


def with_redis(client: Any, value: bytes) -> Calls:
    """A sorted set whose members hold the values too lets a scan be one command."""
    return {
        "get": client.get,
        "put": lambda key: client.pipeline(transaction=False).set(key, value).wait(1, 0).execute(),
        "scan": lambda key: client.zrangebylex("sorted", b"[" + key, "+", 0, PAGE),
    }


async def rate_of_tasks(calls: list[Call], seconds: float) -> float:
    async def repeat(call: Call) -> int:
        count = 0
        while time.monotonic() < began + seconds:
            await call(random.choice(KEYS))
            count += 1
        return count

    began = time.monotonic()
    return sum(await asyncio.gather(*map(repeat, calls))) / (time.monotonic() - began)


def rate_of_threads(calls: list[Call], seconds: float) -> float:
    def repeat(call: Call) -> int:
        count = 0
        while time.monotonic() < began + seconds:
            call(random.choice(KEYS))
            count += 1
        return count

    began = time.monotonic()
    with ThreadPoolExecutor(len(calls)) as pool:
        return sum(pool.map(repeat, calls)) / (time.monotonic() - began)


def print_row(name: str, size: int, callers: str, turns: dict[str, list[float]]) -> None:
    rates = {system: median(each) for system, each in turns.items()}
    cells = " | ".join(f"{rates[system]:,.0f}" if system in rates else "" for system in SYSTEMS)
    share = rates.pop("ours") / max(rates.values())
    print(f"| {name} | {size} | {callers} | {cells} | {share:.2f} |", flush=True)


def compare_threads(endpoints: str, postgres_url: str, redis_url: str, size: int, seconds: float) -> None:
    """Uses the keys that `compare_tasks` has stored."""
    value = random.randbytes(size)
    with ExitStack() as cleanup:
        db = cleanup.enter_context(understudy.Client(endpoints))
        systems = {"ours": [ours_blocking(db, value)] * THREADS, "psycopg": [], "redis-py": []}
        for _ in range(THREADS):
            connection = cleanup.enter_context(psycopg.connect(postgres_url, autocommit=True))
            systems["psycopg"].append(with_blocking_psycopg(connection, value))
            client = cleanup.enter_context(redis.Redis.from_url(redis_url, single_connection_client=True))
            systems["redis-py"].append(with_redis(client, value))

        for name in ("get", "scan", "put"):
            for callers in (1, THREADS):
                turns: dict[str, list[float]] = {system: [] for system in systems}
                for system in list(systems) * TURNS:
                    calls = [each[name] for each in systems[system][:callers]]
                    turns[system].append(rate_of_threads(calls, seconds / TURNS))
                print_row(name, size, f"threads: {callers}", turns)


async def compare_tasks(endpoints: str, postgres_url: str, redis_url: str, size: int, seconds: float) -> None:
    value = random.randbytes(size)
    async with AsyncExitStack() as cleanup:
        db = await cleanup.enter_async_context(understudy.asyncio.Client(endpoints))
        systems = {"ours": [ours(db, value)] * TASKS, "asyncpg": [], "psycopg": [], "redis-py": []}
        for _ in range(TASKS):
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
            for callers in (1, TASKS):
                turns: dict[str, list[float]] = {system: [] for system in systems}
                for system in list(systems) * TURNS:
                    calls = [each[name] for each in systems[system][:callers]]
                    turns[system].append(await rate_of_tasks(calls, seconds / TURNS))
                print_row(name, size, f"tasks: {callers}", turns)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--postgres", type=Path, required=True, help="the path of postgres")
    parser.add_argument("--redis", type=Path, required=True, help="the path of redis-server")
    parser.add_argument("--sizes", type=int, nargs="+", default=[100, 1000], help="of the values")
    parser.add_argument("--seconds", type=float, default=2.5, help="for each rate")
    options = parser.parse_args()

    print("| call | bytes | callers | ours | asyncpg | psycopg | redis-py | share of the best |\n" + "|---" * 8 + "|")
    with Cluster() as cluster, servers.postgres(options.postgres) as postgres, servers.redis(options.redis) as url:
        for size in options.sizes:
            asyncio.run(compare_tasks(cluster.endpoints, postgres, url, size, options.seconds))
            compare_threads(cluster.endpoints, postgres, url, size, options.seconds)


if __name__ == "__main__":
    main()

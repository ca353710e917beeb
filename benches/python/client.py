"""Compares the Python client with a bare stub by rate, and with the Rust client by the pause after a kill.

Usage: UNDERSTUDY_BIN=target/release/understudy python benches/python/client.py
"""

import argparse
import asyncio
import os
import subprocess
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any

import grpc

import understudy
from understudy.testing import Cluster
from understudy.v1.kv_pb2 import CommitRequest, GetRequest, Operation, Put
from understudy.v1.kv_pb2_grpc import KvStub

KEY = b"benchmark"
VALUE = bytes(100)
TURNS = 10
"""The client and the stub take turns, so that a change in the machine's speed affects both."""

Call = Callable[[], Any]


def calls(db: understudy.Client | understudy.asyncio.Client, stub: KvStub) -> dict[str, tuple[Call, Call]]:
    def commit() -> Any:
        put = Operation(put=Put(key=KEY, value=VALUE))
        return stub.Commit(CommitRequest(request_id=os.urandom(16), operations=[put]), timeout=30)

    return {
        "put": (lambda: db.put(KEY, VALUE), commit),
        "get": (lambda: db.get(KEY), lambda: stub.Get(GetRequest(key=KEY), timeout=30)),
    }


async def in_threads(call: Call, callers: int, until: float) -> int:
    def repeat(_: int) -> int:
        count = 0
        while time.monotonic() < until:
            call()
            count += 1
        return count

    with ThreadPoolExecutor(callers) as pool:
        return sum(pool.map(repeat, range(callers)))


async def in_tasks(call: Call, callers: int, until: float) -> int:
    async def repeat() -> int:
        count = 0
        while time.monotonic() < until:
            await call()
            count += 1
        return count

    return sum(await asyncio.gather(*(repeat() for _ in range(callers))))


async def print_rates(
    mode: str, run: Callable[[Call, int, float], Awaitable[int]], pairs: dict[str, tuple[Call, Call]], seconds: float
) -> None:
    for name, pair in pairs.items():
        for callers in (1, 16):
            rates: list[float] = []
            for call in pair * TURNS:
                began = time.monotonic()
                count = await run(call, callers, began + seconds / TURNS)
                rates.append(count / (time.monotonic() - began))

            ours = median(rates[0::2])
            bare = median(rates[1::2])
            print(f"| {name} | {mode} | {callers} | {ours:,.0f} | {bare:,.0f} | {ours / bare:.2f} |", flush=True)


async def compare_rates(cluster: Cluster, seconds: float) -> None:
    address = cluster.addresses[cluster.primary()]
    print("| call | mode | callers | client, per second | bare stub | ratio |\n|---|---|---|---|---|---|")
    with cluster.client() as db, grpc.insecure_channel(address) as channel:
        await print_rates("blocking", in_threads, calls(db, KvStub(channel)), seconds)
    async with understudy.asyncio.Client(cluster.endpoints) as twin, grpc.aio.insecure_channel(address) as other:
        await print_rates("asyncio", in_tasks, calls(twin, KvStub(other)), seconds)


def pauses(cluster: Cluster) -> tuple[float, float]:
    """The seconds from one kill to the next commit of the Python client, and to that of the Rust client.

    The Rust client is that of `understudy put`, which has started and waits for its value.
    """
    command = [cluster.binary, "put", "rust", "--file", "-", "--endpoints", cluster.endpoints]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rust,
        cluster.client() as db,
        ThreadPoolExecutor(1) as pool,
    ):

        def put_in_rust() -> float:
            assert rust.stdin and rust.stdout
            rust.stdin.close()
            if not rust.stdout.readline():
                raise RuntimeError("understudy put has failed")
            return time.monotonic()

        for _ in range(200):
            db.put(KEY, VALUE)
        primary = cluster.primary()

        killed_at = time.monotonic()
        cluster.kill(primary)
        in_rust = pool.submit(put_in_rust)
        db.put(KEY, VALUE)
        return time.monotonic() - killed_at, in_rust.result() - killed_at


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3, help="for each rate")
    parser.add_argument("--kills", type=int, default=9)
    options = parser.parse_args()

    with Cluster() as cluster:
        asyncio.run(compare_rates(cluster, options.seconds))
        rounds = []
        for _ in range(options.kills):
            rounds.append(pauses(cluster))
            cluster.heal()

    python, rust = (median(times) * 1000 for times in zip(*rounds, strict=True))
    print(f"\nmedian pause after a kill: Python {python:.0f} ms, Rust {rust:.0f} ms, ratio {python / rust:.2f}")


if __name__ == "__main__":
    main()

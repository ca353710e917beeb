"""Makes the given number of calls, and prints by how many bytes the process has grown after the first third."""

import asyncio
import resource
import sys
from contextlib import suppress

import understudy
from understudy import Range, errors

TASKS = 16
CALLS_IN_A_ROUND = 8


async def one_round(db, key):
    await db.put(key, "text")
    await db.get(key)
    await db.get_entry(key)
    assert [entry async for entry in await db.scan(Range(), limit=5)]
    await db.transact(lambda tx: tx.get(key))
    with suppress(errors.NotANumber):
        await db.increment(key)

    cancelled = asyncio.create_task(db.get(key))
    await asyncio.sleep(0)
    cancelled.cancel()


async def peak_after(db, calls):
    async def work(key):
        for _ in range(calls // TASKS // CALLS_IN_A_ROUND):
            await one_round(db, key)

    await asyncio.gather(*(work(f"k{number}") for number in range(TASKS)))
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10


async def main(calls):
    async with understudy.asyncio.Client() as db:
        warm = await peak_after(db, calls // 3)
        print(await peak_after(db, calls - calls // 3) - warm)


asyncio.run(main(int(sys.argv[1])))

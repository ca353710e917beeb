"""Forks after the parent has closed its clients."""

import asyncio
import os
import signal

import understudy


def count():
    with understudy.Client() as db, db.lock("door"), db.watch("n"):
        return db.increment("n")


async def count_in_a_task():
    async with understudy.asyncio.Client() as db, db.lock("door"), await db.watch("n"):
        return await db.increment("n")


for call in (count, lambda: asyncio.run(count_in_a_task())):
    before = call()
    if os.fork() == 0:
        signal.alarm(60)
        call()
        os._exit(0)
    _, status = os.wait()
    assert status == 0, status
    assert call() == before + 2
print("done")

"""Exits with calls in flight. The bits of the argument choose between threads and tasks, a fork, and `close`."""

import asyncio
import logging
import os
import sys
import threading
import time
import warnings
from contextlib import suppress

import understudy

VARIANT = int(sys.argv[1])
db = understudy.Client()
has_begun = threading.Event()


def repeat(call):
    while True:
        with suppress(understudy.Error):
            call()
        has_begun.set()


class SlowHandler(logging.Handler):
    def handle(self, _):
        time.sleep(0.02)


async def leave_tasks_behind():
    twin = understudy.asyncio.Client()
    watch = await twin.watch("idle")
    tasks = [asyncio.create_task(call) for call in (anext(watch), *(twin.increment("n") for _ in range(50)))]
    await tasks[1]


if VARIANT & 1:
    asyncio.run(leave_tasks_behind())
else:
    watch = db.watch("idle")
    logging.getLogger("understudy").addHandler(SlowHandler())
    logging.getLogger("understudy").setLevel(logging.DEBUG)
    logging.getLogger("understudy").propagate = False
    for call in (
        lambda: db.increment("n"),
        lambda: list(db.scan(understudy.Range())),
        lambda: watch.poll(60),
        lambda: db.get("k", token=b"garbled"),
        lambda: db.put("missing", "v", must_exist=True),
    ):
        threading.Thread(target=repeat, args=[call], daemon=True).start()
    has_begun.wait()

if VARIANT & 2:
    warnings.simplefilter("ignore", DeprecationWarning)
    if os.fork() == 0:
        db.increment("n")
        sys.exit()
    assert os.wait()[1] == 0
if VARIANT & 4:
    db.close()

"""Forks while other threads make calls and new clients. The arguments are a prefix, and the number of forks."""

import asyncio
import ctypes
import os
import signal
import sys
import threading
import warnings

import understudy
from understudy.errors import UsageError

PREFIX, FORKS = (sys.argv[1], int(sys.argv[2])) if sys.argv[1:] else ("", 20)
COUNTER = PREFIX + "forks"

db = understudy.Client()
twin = understudy.asyncio.Client()
stop = threading.Event()
failures = []


def load(client):
    try:
        while not stop.is_set():
            client().increment(PREFIX + "load")
    except Exception as error:
        failures.append(error)


def is_refused(call):
    try:
        call()
    except UsageError:
        return True
    return False


def in_child():
    signal.alarm(60)
    db.increment(COUNTER)
    asyncio.run(twin.increment(COUNTER))
    assert not db.lock(PREFIX + "door").acquire(blocking=False)
    assert all(map(is_refused, [lambda: next(watch), lambda: lock.guard, lock.owned, lock.release]))
    watch.close()
    db.close()


def fork(how):
    if (child := how()) == 0:
        code = 1
        try:
            in_child()
            code = 0
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0


warnings.simplefilter("ignore", DeprecationWarning)
db.put(COUNTER, "0")
asyncio.run(twin.get(COUNTER))
with db.lock(PREFIX + "door", ttl=600) as lock, db.watch(COUNTER) as watch:
    # As uWSGI does it, without Python's hooks.
    fork(ctypes.PyDLL(None).fork)

    threads = [threading.Thread(target=load, args=[client]) for client in (lambda: db, lambda: db, understudy.Client)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(FORKS):
            fork(os.fork)
    finally:
        stop.set()
    for thread in threads:
        thread.join()

    total = 2 * (FORKS + 1)
    assert [int(next(watch).changes[0].value) for _ in range(total)] == list(range(1, total + 1))
assert not failures, failures
print("done")

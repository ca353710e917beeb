"""Patches after the client was created, as gunicorn does with a preloaded application."""

import os

import gevent
from gevent import monkey

import understudy

db = understudy.Client()
monkey.patch_all(ssl=False)


def count():
    with db.lock("door"):
        db.put("n", str(int(db.get("n") or 0) + 1))


watches = [db.watch("k") for _ in range(20)]
with gevent.Timeout(0.01, False):
    next(watches[0])
assert watches[1].poll(0.01) is None
waiting = [gevent.spawn(next, watch) for watch in watches]

gevent.joinall([gevent.spawn(count) for _ in range(5)], raise_error=True)
assert [entry.value for entry in db.scan(understudy.prefix("n"))] == [b"5"]

# The child has copies of the waiting greenlets, which must leave the parent's results alone.
if os.fork() == 0:
    gevent.get_hub().exception_stream = None
    os._exit(db.put("k", "v").position.lsn == 0)
assert os.wait()[1] == 0
assert all(greenlet.get().changes == [(b"k", b"v")] for greenlet in waiting)
print("done")

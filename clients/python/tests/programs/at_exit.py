"""Makes its first call in `atexit`, where no thread starts, as in Python 3.12."""

import _thread
import atexit
import threading

import understudy


def refuse(*_):
    raise RuntimeError("no thread at shutdown")


@atexit.register
def leave():
    _thread.start_new_thread = threading.Thread.start = refuse
    with understudy.Client() as db, db.lock("door", ttl=600), db.watch("k") as watch:
        db.put("k", "done")
        print(watch.poll(30).changes[0].value.decode())

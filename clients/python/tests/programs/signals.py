"""Real signals arrive while the main thread waits: one handler calls the client, and Ctrl-C ends a wait for a lock."""

import os
import signal
import threading
import time

import understudy
from understudy import prefix

db = understudy.Client()
with db.watch("k") as watch:
    signal.signal(signal.SIGALRM, lambda *_: db.put("k", "from the handler"))
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    assert next(watch).changes == [(b"k", b"from the handler")]


def wait_for_contenders(count):
    while db.count(prefix("door/")) != count:
        time.sleep(0.01)


def interrupt():
    wait_for_contenders(2)
    os.kill(os.getpid(), signal.SIGINT)


signal.signal(signal.SIGINT, signal.default_int_handler)
with db.lock("door", ttl=600):
    threading.Thread(target=interrupt).start()
    try:
        db.lock("door", ttl=600).acquire()
    except KeyboardInterrupt:
        wait_for_contenders(1)
        print("done")

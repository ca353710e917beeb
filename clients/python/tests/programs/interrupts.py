"""Interrupts each call once at every place where Python runs signal handlers: as a function begins, and after C."""

import gc
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import understudy
from understudy import prefix

db = understudy.Client()
other_thread = ThreadPoolExecutor(1)
places = set()


def interrupt_at_a_new_place(frame, event, function):
    # Unlike a signal, an exception from here skips the handlers of a generator that Python 3.10 resumes.
    if sys.version_info < (3, 11) and event == "call" and frame.f_lasti >= 0:
        return

    # No context manager that is written in Python can handle an interrupt before the first line of its exit.
    if event == "call" and frame.f_code is understudy.Lock.__exit__.__code__:
        return

    is_with = event == "c_return" and function.__name__ == "__enter__" and frame.f_globals is not vars(threading)
    place = (event, frame.f_code, frame.f_lasti, frame.f_back.f_code, frame.f_back.f_lasti)
    if event in ("call", "c_return") and not is_with and place not in places:
        places.add(place)
        raise KeyboardInterrupt


def interrupt_everywhere(call):
    known = None
    while known != len(places):
        known = len(places)
        try:
            sys.setprofile(interrupt_at_a_new_place)
            call()
            sys.setprofile(None)
        except KeyboardInterrupt:
            other_thread.submit(read).result()


def read():
    assert db.get("k") == b"v"
    assert [entry.value for entry in db.scan(prefix("k"))] == [b"v"]


def hold():
    with db.lock(f"door/{len(places)}", ttl=600):
        pass


def give_up():
    assert not db.lock("door/taken", ttl=600).acquire(blocking=False)


# Python ignores an interrupt in a finalizer.
sys.unraisablehook = lambda _: None
gc.disable()
db.put("k", "v")
for call in (read, hold):
    call()
    interrupt_everywhere(call)
with db.lock("door/taken", ttl=600):
    interrupt_everywhere(give_up)
assert len(places) > 50

while db.count(prefix("door/")):
    time.sleep(0.1)
other_thread.submit(db.close).result()
print("done")

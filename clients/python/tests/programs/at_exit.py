"""Makes its first call in `atexit`, where Python 3.12 starts no thread of its own."""

import atexit

import understudy


@atexit.register
def leave():
    with understudy.Client() as db, db.lock("door", ttl=600), db.watch("k") as watch:
        db.put("k", "done")
        print(watch.poll(30).changes[0].value.decode())

"""A worker that completes the jobs under jobs/, each exactly once. Run any number of them."""

import time

import understudy
from understudy import compare, prefix, step

with understudy.Client() as db:
    while jobs := list(db.scan(prefix("jobs/"), limit=100)):
        for job in jobs:
            # The claim keeps other workers away, and expires if this one dies.
            claim = b"claims/" + job.key
            is_open = compare.version(job.key, "==", job.version)
            if not db.put(claim, "", ttl=10, when=[is_open, compare.absent(claim)]):
                continue

            result = job.value.upper()
            finish = [step.put(b"done/" + job.key, result), step.delete(job.key), step.delete(claim)]
            if db.txn(when=[is_open], then=finish):
                print(job.key.decode(), flush=True)
        time.sleep(0.1)

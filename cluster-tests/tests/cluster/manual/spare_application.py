"""Runs beside the examples of two-machines.md, and is never restarted.

For each line that it reads, it writes a key, and prints that key once its slot has delivered it.
"""

import queue
import sys
import threading

import understudy

db = understudy.Client(timeout=60)
db.create_slot("application", understudy.prefix("step/"))
delivered = queue.Queue()


def consume():
    with db.consume("application") as consumer:
        for commit in consumer:
            if commit.changes:
                consumer.confirm()
                delivered.put([change.key.decode() for change in commit.changes])


threading.Thread(target=consume, daemon=True).start()
for line in sys.stdin:
    db.put(f"step/{line.strip()}", "done")
    print(*delivered.get(timeout=60), flush=True)

"""Increments a counter exactly once for each line of the input, and prints the new value.

Usage: python counter.py HOST:PORT,HOST:PORT,HOST:PORT
"""

import sys

import understudy

with understudy.Client(sys.argv[1]) as db:
    for _ in sys.stdin:
        print(db.increment("counter"), flush=True)

import os
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).parents[3]


def until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.02)


def command(*arguments, check=True, **options):
    binary = os.environ.get("UNDERSTUDY_BIN", "understudy")
    return subprocess.run([binary, *arguments], check=check, stdout=subprocess.PIPE, text=True, timeout=60, **options)

"""The client needs nothing of the extra `grpc`."""

import sys

sys.modules.update({"grpc": None, "google.rpc": None})

import understudy.testing  # noqa: E402

with understudy.Client() as db:
    db.put("k", "done")
    print(db.get("k").decode())

"""Lets gRPC cooperate with gevent. A server may patch its worker after the client was created."""

import functools
import importlib
import sys

POLLERS_MAX = 256
"""Each connection with a call in progress occupies a thread of gevent's pool, which has only 10 by default."""


def are_in_use() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


@functools.cache
def prepare_grpc() -> None:
    importlib.import_module("grpc.experimental.gevent").init_gevent()
    sys.modules["gevent"].get_hub().threadpool.maxsize += POLLERS_MAX

"""Increments a counter exactly once for each line of the input, and prints the new value.

Usage: python counter.py IP:PORT,IP:PORT,IP:PORT
"""

import sys
import time
import uuid
from collections.abc import Callable
from typing import TypeVar

import grpc

from connection import connect, reason
from understudy.v1.kv_pb2 import CommitRequest, GetRequest, Operation, Precondition, Put
from understudy.v1.kv_pb2_grpc import KvStub

Response = TypeVar("Response")
FINAL = {grpc.StatusCode.ABORTED, grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.OUT_OF_RANGE}


def send(method: Callable[..., Response], request: object) -> Response:
    """Sends the same request until it succeeds or is refused, for at most a minute."""
    deadline = time.monotonic() + 60
    while True:
        try:
            return method(request, timeout=5)
        except grpc.RpcError as error:
            if error.code() in FINAL or time.monotonic() > deadline:
                raise
        time.sleep(0.1)


def increment(kv: KvStub, key: bytes) -> int:
    """Adds 1 and returns the new value. After an exception, 1 was added at most once."""
    while True:
        read = send(kv.Get, GetRequest(key=key))
        if read.HasField("value"):
            value = int(read.value) + 1
            unchanged = Precondition(key=key, version_equals=read.version)
        else:
            value = 1
            unchanged = Precondition(key=key, absent=Precondition.Absent())
        request = CommitRequest(
            request_id=uuid.uuid4().bytes,
            operations=[Operation(put=Put(key=key, value=str(value).encode()))],
            preconditions=[unchanged],
        )
        try:
            send(kv.Commit, request)
            return value
        except grpc.RpcError as error:
            # Only a failed precondition proves that another client was faster.
            if reason(error) != "PRECONDITION_FAILED":
                raise


if __name__ == "__main__":
    stub = connect(sys.argv[1])
    for _ in sys.stdin:
        print(increment(stub, b"counter"), flush=True)

"""Adds 1 to a counter for each line of the input, and prints the new value. Needs forward_to_primary.

Usage: python any_node.py HOST:PORT
"""

import sys

import grpc

from understudy.v1.kv_pb2 import GetRequest, IncrementStep, Step, Txn, TxnRequest
from understudy.v1.kv_pb2_grpc import KvStub

kv = KvStub(grpc.insecure_channel(sys.argv[1]))
add_one = Txn(then=[Step(increment=IncrementStep(key=b"visits", by=1))])
for _ in sys.stdin:
    kv.Txn(TxnRequest(txn=add_one), timeout=30)
    print(kv.Get(GetRequest(key=b"visits"), timeout=30).value.decode(), flush=True)

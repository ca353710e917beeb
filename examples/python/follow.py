"""Writes each line of the input, and prints the node that acknowledged it. Only the channel retries.

Usage: python follow.py IP:PORT,IP:PORT,IP:PORT
"""

import sys
import uuid

from connection import connect
from understudy.v1.kv_pb2 import CommitRequest, Operation, Put

kv = connect(sys.argv[1])
for line in sys.stdin:
    put = Put(key=b"last-line", value=line.encode())
    request = CommitRequest(request_id=uuid.uuid4().bytes, operations=[Operation(put=put)])
    print(kv.Commit(request, timeout=30).node_name, flush=True)

"""Retries and checks of input, against a server that fails as it is told."""

import pickle
import re
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import grpc
import pytest
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status
from support import ROOT, until

import understudy
from understudy import Client, OutcomeUnknown, Position, Range, compare, errors, prefix, step
from understudy.v1 import cluster_pb2, lease_pb2, slot_pb2
from understudy.v1 import kv_pb2 as kv

MANUAL = "".join(page.read_text() for page in ROOT.glob("docs/*/*.md"))
TABLE = MANUAL.split("<!-- begin errors -->")[1].split("<!-- end errors -->")[0]
ROWS = {row[0]: row[1:] for row in re.findall(r"^\| `(\w+)` \| `(\w+)`.*?\| (.*?) \| (yes|no)", TABLE, re.MULTILINE)}


class FakeNode:
    def __init__(self, system_id="1"):
        self.requests = []
        self._failures = []
        self.status = cluster_pb2.StatusResponse(system_id=system_id, primary="a", answered_by="a", writable=True)
        lease = lease_pb2.GrantLeaseResponse(lease=1)
        services = {
            "Cluster": {"Status": grpc.unary_unary_rpc_method_handler(lambda *_: self.status.SerializeToString())},
            "Leases": {
                "Grant": grpc.unary_unary_rpc_method_handler(lambda *_: lease.SerializeToString()),
                "KeepAlive": grpc.unary_unary_rpc_method_handler(self._acknowledge),
                "Revoke": grpc.unary_unary_rpc_method_handler(self._acknowledge),
            },
            "Slots": {
                "Consume": grpc.unary_stream_rpc_method_handler(self._consume),
                "AdvanceSlot": grpc.unary_unary_rpc_method_handler(self._acknowledge),
            },
            "Kv": {
                "Txn": grpc.unary_unary_rpc_method_handler(self._txn, kv.TxnRequest.FromString),
                "Scan": grpc.unary_stream_rpc_method_handler(self._scan, kv.ScanRequest.FromString),
                "Watch": grpc.unary_stream_rpc_method_handler(self._watch, kv.WatchRequest.FromString),
            },
        }
        handlers = [
            grpc.method_handlers_generic_handler(f"understudy.v1.{name}", calls) for name, calls in services.items()
        ]
        self.server = grpc.server(ThreadPoolExecutor(4), handlers)
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def fail(self, reason, code=None, times=1, **metadata):
        status = Status()
        if reason:
            status.details.add().Pack(ErrorInfo(domain="understudy", reason=reason, metadata=metadata))
        self._failures += [(grpc.StatusCode[code or ROWS[reason][0]], status)] * times

    def _receive(self, request, context):
        self.requests.append(request)
        if self._failures:
            code, status = self._failures.pop(0)
            context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
            context.abort(code, "as told")

    def _acknowledge(self, request, context):
        self._receive(request, context)
        return b""

    def _txn(self, request, context):
        self._receive(request, context)
        return kv.TxnResponse(succeeded=True).SerializeToString()

    def _consume(self, _, context):
        while context.is_active():
            yield slot_pb2.ConsumeResponse(position={"timeline": 1, "lsn": 9}).SerializeToString()
            time.sleep(0.1)

    def _watch(self, request, context):
        self._receive(request, context)
        yield kv.WatchResponse(position=request.after).SerializeToString()
        yield kv.WatchResponse(position={"timeline": 1, "lsn": 9}, changes=[{"key": b"k"}]).SerializeToString()
        while context.is_active():
            time.sleep(0.1)

    def _scan(self, request, context):
        """Passes deleted keys before each entry, and breaks after it."""
        assert ("understudy-scan-progress", "1") in context.invocation_metadata()
        yield from [kv.ScanResponse(read_position={"lsn": 7}, reverse=request.reverse).SerializeToString()] * 2

        self.requests.append(request)
        keys = [key for key in (b"a", b"b", b"c") if key in Range(request.start, request.end)]
        entry = kv.Entry(key=keys[-1 if request.reverse else 0])
        yield kv.ScanResponse(entries=[entry], read_position={"lsn": 7}, reverse=request.reverse).SerializeToString()
        context.abort(grpc.StatusCode.UNAVAILABLE, "as told")


@pytest.fixture
def node():
    fake = FakeNode()
    yield fake
    fake.server.stop(None)


@pytest.fixture
def standby(node):
    fake = FakeNode()
    node.status.members.add(name="a", address=node.address)
    node.status.members.add(name="b", address=fake.address)
    fake.status.CopyFrom(node.status)
    fake.status.answered_by = "b"
    yield fake
    fake.server.stop(None)


@pytest.fixture
def db(node):
    with Client(node.address) as client:
        yield client


def test_every_row_of_the_table_is_read():
    assert len(ROWS) == TABLE.count("\n| `") > 40


@pytest.mark.parametrize("reason", ROWS)
def test_each_reason_has_its_exception_and_is_retried_as_the_table_says(node, db, reason):
    exception = getattr(errors, reason.title().replace("_", ""))
    _, meaning, retry = ROWS[reason]
    node.fail(reason)
    node.fail("NOT_A_NUMBER")
    with pytest.raises(errors.Error) as raised:
        db.put("k", "v")

    # These two end only when somebody finishes a prepared transaction.
    if retry == "no" or reason in ("KEY_LOCKED", "TOO_MANY_PREPARED"):
        assert raised.type is exception
        assert raised.value.reason == reason
        assert len(node.requests) == 1
    else:
        assert raised.type is (OutcomeUnknown if "may have taken effect" in meaning else errors.NotANumber)
        first, second = node.requests
        assert first == second
        assert len(first.request_id) == 16


@pytest.mark.parametrize("reason", ["", "FROM_A_NEWER_SERVER"])
def test_the_code_decides_without_a_known_reason(node, db, reason):
    node.fail(reason, "OUT_OF_RANGE")
    with pytest.raises(errors.Refused):
        db.put("k", "v")

    node.fail(reason, "UNAVAILABLE")
    node.fail(reason, "OUT_OF_RANGE")
    with pytest.raises(OutcomeUnknown):
        db.put("k", "v")


def test_a_cancelled_wait_is_repeated_only_by_resolve(node, db):
    node.fail("COMMIT_OUTCOME_UNKNOWN", why="cancelled")
    with pytest.raises(OutcomeUnknown) as raised:
        db.transact(lambda tx: tx.put("k", "v"))
    unknown = pickle.loads(pickle.dumps(raised.value))
    assert [request.request_id for request in node.requests] == [unknown.request_id]

    assert db.resolve(unknown)
    assert node.requests[0] == node.requests[1]

    unknown.sent_at -= 3600
    with pytest.raises(errors.UsageError, match="forgotten"):
        db.resolve(unknown)


def test_an_error_at_the_deadline_has_the_last_reason(node, db):
    node.fail("QUEUE_FULL", times=10_000, limit="7")
    with pytest.raises(errors.QueueFull) as raised:
        db.put("k", "v", timeout=2)
    assert raised.value.metadata == {"limit": "7"}


def test_the_client_pauses_as_long_as_it_is_asked_to(node, db):
    node.fail("RATE_LIMITED", retry_after_ms="200")
    began = time.monotonic()
    assert db.put("k", "v")
    assert time.monotonic() - began >= 0.2

    node.fail("RATE_LIMITED", retry_after_ms="60000")
    with pytest.raises(errors.RateLimited):
        db.put("k", "v")


def test_a_write_that_reached_no_node_is_not_unknown(node, db):
    node.server.stop(None).wait()
    with pytest.raises(errors.Unavailable, match=f"{node.address}.*refused"):
        db.put("k", "v", timeout=0.2)


def test_the_next_call_raises_a_failed_confirmation(node, db):
    consumer = db.consume("feed")
    node.fail("SLOT_ACTIVE")
    consumer.confirm()
    with pytest.raises(errors.SlotActive):
        until(lambda: not next(consumer))

    node.fail("SLOT_LOST")
    with pytest.raises(errors.SlotLost), consumer:
        pass


def test_transact_keeps_its_result_while_it_resolves(node, db):
    runs = []
    node.fail("COMMIT_OUTCOME_UNKNOWN", why="cancelled")
    assert db.transact(lambda tx: runs.append(tx.put("k", "v")) or "order 17", resolve_for=30) == "order 17"
    assert len(runs) == 1
    assert node.requests[0] == node.requests[1]


@pytest.mark.parametrize(
    "prepare", [lambda db: db.lease(600).revoke, lambda db: partial(db.consume("feed").confirm, wait=True)]
)
def test_revoke_and_confirm_admit_an_unknown_outcome(node, db, prepare):
    call = prepare(db)
    node.fail("COMMIT_OUTCOME_UNKNOWN", why="cancelled")
    with pytest.raises(OutcomeUnknown) as raised:
        call()
    assert isinstance(raised.value, errors.Unavailable)
    assert db.resolve(pickle.loads(pickle.dumps(raised.value)))


def test_a_lease_that_is_gone_at_the_retry_counts_as_revoked(node, db):
    node.fail("INTERNAL")
    node.fail("UNKNOWN_LEASE")
    db.lease(600).revoke()
    assert len(node.requests) == 2


def test_a_watch_leaves_a_node_that_has_too_many(node, standby, db):
    node.fail("TOO_MANY_WATCHERS", times=10_000)
    assert next(db.watch("k", after=Position(1, 1))).changes == [(b"k", None)]


def test_endpoints_of_two_clusters_are_refused(node):
    other = FakeNode(system_id="2")
    with Client([node.address, other.address]) as db, pytest.raises(errors.WrongCluster):
        db.put("k", "v")
    other.server.stop(None)
    assert node.requests + other.requests == []


def test_a_watch_avoids_a_witness_during_a_failover(node, standby, db):
    for status in (node.status, standby.status):
        status.primary = ""
    node.fail("REFUSED", times=10_000)
    assert next(db.watch("k", after=Position(1, 1))).changes == [(b"k", None)]


@pytest.mark.parametrize("reason", ["POSITION_TOO_OLD", "WAL_REMOVED"])
def test_a_watch_fails_only_if_no_node_has_its_history(node, standby, db, reason):
    node.fail(reason, times=10)
    assert next(db.watch("k", after=Position(1, 1))).changes == [(b"k", None)]

    standby.fail(reason)
    with pytest.raises(errors.Refused) as raised:
        db.watch("k", after=Position(1, 1))
    assert raised.value.reason == reason


@pytest.mark.parametrize(("reverse", "keys"), [(False, [b"a", b"b"]), (True, [b"c", b"b"])])
def test_a_broken_scan_continues_at_its_position(node, db, reverse, keys):
    assert [entry.key for entry in db.scan(Range(), limit=2, reverse=reverse)] == keys
    assert node.requests[1].options == kv.ReadOptions(consistency=kv.CONSISTENCY_AT, at={"lsn": 7})


@pytest.mark.parametrize(
    ("exception", "call"),
    [
        (TypeError, lambda db: db.put("k", 5)),
        (TypeError, lambda db: db.put("k", None)),
        (TypeError, lambda db: db.put("k", "v", ttl="5s")),
        (TypeError, lambda db: db.put("k", "v", durabilty="on")),
        (TypeError, lambda db: db.put("k", "v", when=[True])),
        (TypeError, lambda db: db.increment("k", 1.0)),
        (TypeError, lambda db: db.scan("k")),
        (TypeError, lambda db: db.txn(then=[compare.exists("k")])),
        (ValueError, lambda db: db.put("", "v")),
        (ValueError, lambda db: db.put("k", "v", ttl=float("nan"))),
        (ValueError, lambda db: db.put("k", "v", ttl=1, lease=1)),
        (ValueError, lambda db: db.put("k", "v", durability="fast")),
        (ValueError, lambda db: db.put("k", "v", request_id=bytes(16))),
        (ValueError, lambda db: db.increment("k", 2**63)),
        (ValueError, lambda db: db.scan(Range(), limit=0)),
        (ValueError, lambda db: db.lock("k", ttl=0.5)),
        (ValueError, lambda _: Position.parse("0/01000028")),
        (ValueError, lambda _: Client("no-port")),
        (errors.LimitExceeded, lambda db: db.put(bytes(16385), "v")),
        (errors.LimitExceeded, lambda db: db.put("k", bytes((4 << 20) + 1))),
        (errors.LimitExceeded, lambda db: db.txn(then=[step.put("k", bytes(4 << 20))] * 3)),
        (errors.LimitExceeded, lambda db: db.txn(then=[step.txn(then=[step.get("k")] * 5000)] * 2)),
    ],
)
def test_bad_input_raises_before_anything_is_sent(node, db, exception, call):
    with pytest.raises(exception):
        call(db)
    assert node.requests == []


@pytest.mark.parametrize("position", [Position(0, 0), Position(12, 0xA_0000_00FF), Position(2**32 - 1, 2**64 - 1)])
def test_a_printed_position_can_be_read_back(position):
    assert Position.parse(f"{position}\n") == position


def test_a_prefix_may_end_in_the_highest_byte():
    assert prefix(b"a\xff") == Range(b"a\xff", b"b")
    assert prefix(b"\xff") == Range(b"\xff")


@pytest.mark.parametrize("name", understudy.asyncio.__all__)
def test_the_blocking_classes_lack_no_method(name):
    public = {member for member in dir(getattr(understudy.asyncio, name)) if not member.startswith("_")}
    assert public <= set(dir(getattr(understudy, name)))

"""A client whose endpoints lead to two sites, each with its own key for tokens."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

import understudy
from understudy import Client, Position, Security, errors
from understudy.v1 import access_pb2, cluster_pb2
from understudy.v1 import kv_pb2 as kv

DEMOTED = "the cluster was demoted; promote its standby"
SECURITY = Security(user="app", password="right")


def refuse(context, reason, message, **metadata):
    status = Status()
    status.details.add().Pack(ErrorInfo(domain="understudy", reason=reason, metadata=metadata))
    context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
    code = grpc.StatusCode.UNAUTHENTICATED if reason == "UNAUTHENTICATED" else grpc.StatusCode.FAILED_PRECONDITION
    context.abort(code, message)


class FakeSite:
    def __init__(self):
        self.writes = 0
        self.logins = 0
        self.status_delay = 0
        self.is_off = False
        unary = grpc.unary_unary_rpc_method_handler
        watch = grpc.unary_stream_rpc_method_handler(self._watch)
        enabled = access_pb2.WhoAmIResponse(enabled=True)
        services = {
            "Access": {"Login": unary(self._login), "WhoAmI": unary(lambda *_: enabled.SerializeToString())},
            "Cluster": {"Status": unary(self._status)},
            "Kv": {"Txn": unary(self._txn), "Get": unary(self._get), "Watch": watch},
        }
        handlers = [
            grpc.method_handlers_generic_handler(f"understudy.v1.{name}", calls) for name, calls in services.items()
        ]
        self.server = grpc.server(ThreadPoolExecutor(4), handlers)
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def _become(self, **status):
        self._token = os.urandom(8).hex()
        member = {"name": "a", "address": self.address, "role": "MEMBER_ROLE_PRIMARY", "state": "MEMBER_STATE_RUNNING"}
        self.status = cluster_pb2.StatusResponse(answered_by="a", members=[member], **status)
        self.is_off = False

    def promote(self, system_id, is_copy=False, replaces=""):
        succeeds = [] if is_copy else map(str, range(1, int(system_id)))
        self._become(system_id=system_id, primary="a", writable=True, succeeds=succeeds, replaces=replaces)

    def follow(self, system_id):
        self._become(system_id=system_id, recovery={"url": "file:///backups"})

    def demote(self):
        self.status.MergeFrom(cluster_pb2.StatusResponse(fenced=DEMOTED, generation=9, timeline=9))
        self.status.writable = False

    def _admit(self, context):
        if self.is_off:
            context.abort(grpc.StatusCode.UNAVAILABLE, "switched off")
        if dict(context.invocation_metadata()).get("authorization") != f"Bearer {self._token}":
            refuse(context, "UNAUTHENTICATED", "the token is of another cluster")

    def _login(self, *_):
        self.logins += 1
        return access_pb2.LoginResponse(token=self._token, valid_for={"seconds": 3600}).SerializeToString()

    def _status(self, _, context):
        self._admit(context)
        time.sleep(self.status_delay)
        return self.status.SerializeToString()

    def _txn(self, _, context):
        self._admit(context)
        if self.status.fenced:
            refuse(context, "NO_PRIMARY", DEMOTED, fenced="demoted")
        if not self.status.writable:
            refuse(context, "REFUSED", "the server follows an archive")
        self.writes += 1
        return kv.TxnResponse(succeeded=True).SerializeToString()

    def _get(self, _, context):
        self._admit(context)
        return kv.GetResponse(value=self.address.encode()).SerializeToString()

    def _watch(self, _, context):
        """Only cluster 2 has a change."""
        self._admit(context)
        while context.is_active():
            changes = [{"key": b"k"}] if self.status.system_id == "2" else []
            yield kv.WatchResponse(position={"timeline": 1, "lsn": 9}, changes=changes).SerializeToString()
            time.sleep(0.2)


@pytest.fixture
def first():
    site = FakeSite()
    site.promote("1")
    yield site
    site.server.stop(None)


@pytest.fixture
def second():
    site = FakeSite()
    site.follow("1")
    yield site
    site.server.stop(None)


@pytest.fixture
def db(first, second):
    with Client([second.address, first.address], security=SECURITY) as client:
        yield client


def test_writes_move_to_the_other_site_and_back(first, second, db):
    assert db.put("k", "v")
    first.demote()
    with pytest.raises(errors.Unavailable, match=DEMOTED):
        db.put("k", "v", timeout=0.7)
    assert db.get("k", consistency="eventual") == first.address.encode()
    assert (first.logins, second.logins) == (1, 1)

    first.is_off = True
    second.promote("2")
    assert db.put("k", "v")

    second.demote()
    first.promote("3")
    assert db.put("k", "v")
    assert (first.writes, second.writes) == (2, 1)


def test_waiting_tasks_move_too(first, second):
    async def main():
        async with understudy.asyncio.Client([first.address, second.address], security=SECURITY) as db:
            await db.put("k", "v")
            first.demote()
            writes = asyncio.gather(*(db.put("k", "v") for _ in range(10)))
            await db.get("k", consistency="eventual")
            second.promote("2")
            assert all(await writes)

    asyncio.run(main())
    assert (first.writes, second.writes) == (1, 10)


def test_the_first_read_passes_over_a_replaced_member_that_answers_sooner(first, second, db):
    first.status.members.add(address=second.address)
    first.demote()
    second.promote("2")
    second.status_delay = 0.05
    assert db.get("k", consistency="eventual") == second.address.encode()


def test_a_watch_moves_without_any_other_call(first, second, db):
    with db.watch("k", after=Position(1, 1)) as watch:
        first.demote()
        second.promote("2")
        assert next(watch).changes == [(b"k", None)]


def test_silence_is_no_fence_and_a_conflict_ends_with_one(first, second, db):
    assert db.put("k", "v")
    first.is_off = True
    second.promote("2")
    with pytest.raises(errors.WrongCluster):
        db.get("k")

    first.demote()
    first.is_off = False
    assert db.put("k", "v")
    assert second.writes == 1


def test_a_drill_gets_no_writes_of_a_demoted_cluster(first, second, db):
    first.demote()
    second.promote("2", is_copy=True)
    with pytest.raises(errors.WrongCluster):
        db.put("k", "v")


def test_a_lost_site_is_left_for_its_replacement(first, second, db):
    assert db.put("k", "v")
    first.is_off = True
    second.promote("2", replaces="1")
    assert db.put("k", "v")

"""The client among signals, greenlets, forks, mocks and the tests of an application."""

import asyncio
import gc
import inspect
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from support import until

import understudy


def python(*arguments, timeout=120, **options):
    command = [sys.executable, "-B", *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=timeout, **options)


@pytest.mark.parametrize("name", ["at_exit", "forks", "greenlets", "handlers", "interrupts", "signals", "without_grpc"])
def test_a_program_reaches_its_end(db, name):
    assert python(Path(__file__).parent / f"programs/{name}.py", check=True).stdout == "done\n"


@pytest.mark.parametrize("name", understudy.asyncio.__all__)
def test_no_blocking_method_looks_like_a_coroutine(name):
    for _, method in inspect.getmembers(getattr(understudy, name), inspect.isfunction):
        assert not inspect.iscoroutinefunction(inspect.unwrap(method))


def test_a_mock_checks_the_arguments():
    db = mock.create_autospec(understudy.Client, instance=True)
    db.get.return_value = b"v"
    assert db.get("k") == b"v"
    with pytest.raises(TypeError):
        db.scan()


def test_a_client_survives_the_cancellation_of_all_tasks(db):
    async def cancel_others():
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    async def main():
        async with understudy.asyncio.Client() as twin:
            first = asyncio.create_task(twin.get("k"))
            await asyncio.sleep(0)
            await cancel_others()
            assert first.cancelled()

            assert await twin.get("k") is None

    asyncio.run(main())


CONFIRM_AND_EXIT = {
    "threads": "c = understudy.Client().consume('last'); next(c); c.confirm()",
    "asyncio": "async def main():\n c = await understudy.asyncio.Client().consume('last')\n"
    " await anext(c); await c.confirm()\nasyncio.run(main())",
}


@pytest.mark.parametrize("form", CONFIRM_AND_EXIT)
def test_the_end_of_a_program_stores_its_last_confirmation(db, form):
    db.create_slot("last")
    written = db.put("k", "v").position
    assert python("-c", f"import asyncio, understudy\n{CONFIRM_AND_EXIT[form]}").returncode == 0
    (slot,) = (slot for slot in db.list_slots() if slot.name == "last")
    assert slot.confirmed.lsn >= written.lsn
    until(lambda: not any(slot.active for slot in db.list_slots()))
    db.drop_slot("last")


def test_a_dropped_stream_ends_without_the_garbage_collector(db, request):
    gc.disable()
    request.addfinalizer(gc.enable)
    db.create_slot("brief")
    request.addfinalizer(lambda: db.drop_slot("brief"))
    consumer = db.consume("brief")
    consumer.poll(0)
    del consumer
    until(lambda: not any(slot.active for slot in db.list_slots()))


def test_a_dropped_client_leaves_no_thread_and_no_socket(db):
    def resources():
        return len(os.listdir("/proc/self/task")) + len(os.listdir("/proc/self/fd"))

    before = resources()
    for _ in range(20):
        understudy.Client().get("k")
    until(lambda: resources() <= before)


def test_programs_exit_with_calls_in_flight(db):
    for number in range(int(os.environ.get("UNDERSTUDY_SHORT_PROGRAMS", "8"))):
        ran = python(Path(__file__).parent / "programs/short.py", str(number), stderr=subprocess.STDOUT)
        assert (ran.returncode, ran.stdout) == (0, ""), number


def test_memory_stays_level(db):
    calls = os.environ.get("UNDERSTUDY_MANY_CALLS", "12000")
    grown = int(python(Path(__file__).parent / "programs/memory.py", calls, check=True, timeout=1200).stdout)
    assert grown < 2 << 20


APPLICATION = """
import os, pathlib, pytest, signal, understudy

on_import = understudy.Client()
explicit = understudy.Client(os.environ["UNDERSTUDY_ENDPOINTS"])

def assert_refused(db):
    for call in (db.delete, db.count, db.scan):
        with pytest.raises(understudy.errors.UsageError, match="fixture"):
            call(understudy.Range())

@pytest.fixture
def earlier():
    assert_refused(understudy.Client())
    yield
    assert_refused(on_import)

def test_with_the_fixture(earlier, understudy_server):
    assert_refused(on_import)
    assert understudy.Client().get("order") is None
    assert explicit.get("order") == b"paid"

def test_without_it():
    assert on_import.get("order") == b"paid"

@pytest.fixture(scope="session")
def widest():
    assert_refused(on_import)

@pytest.fixture(scope="class")
def wide(widest):
    yield
    assert_refused(on_import)

@pytest.fixture(scope="class")
def of_others():
    yield
    assert on_import.get("order") == b"paid"

class TestThatEndsWithoutTheFixture:
    def test_first(self, wide, understudy_server): assert_refused(on_import)
    def test_last(self): test_without_it()

class TestThatEndsWithIt:
    def test_first(self, of_others): test_without_it()
    def test_last(self, understudy_server): assert_refused(on_import)

def test_that_is_killed(understudy_server):
    pathlib.Path("cluster").write_text(f"{understudy_server.endpoints} {understudy_server.directory}")
    os.kill(os.getpid(), signal.SIGKILL)
"""


def is_listening(address):
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def test_a_fixture_spares_the_cluster_of_the_shell_and_ends_with_its_owner(server, db, tmp_path):
    db.put("order", "paid")
    (tmp_path / "test_shop.py").write_text(APPLICATION)
    ran = python("-m", "pytest", "--exitfirst", cwd=tmp_path, env={**os.environ, "UNDERSTUDY_BIN": server.binary})
    assert ran.returncode == -signal.SIGKILL, ran.stdout

    address, directory = (tmp_path / "cluster").read_text().split(maxsplit=1)
    until(lambda: not is_listening(address))
    until(lambda: not Path(directory).exists())


TWO_SESSION_FIXTURES = """
import os

def assert_is_named(cluster):
    assert os.environ["UNDERSTUDY_ENDPOINTS"] == cluster.endpoints

def test_server(understudy_session_server): assert_is_named(understudy_session_server)
def test_cluster(understudy_session_cluster): assert_is_named(understudy_session_cluster)
def test_server_again(understudy_session_server): assert_is_named(understudy_session_server)
def test_own(understudy_server): assert_is_named(understudy_server)
def test_cluster_again(understudy_session_cluster): assert_is_named(understudy_session_cluster)
"""


def test_the_environment_names_the_session_fixture_of_each_test(server, tmp_path):
    (tmp_path / "test_shop.py").write_text(TWO_SESSION_FIXTURES)
    ran = python("-m", "pytest", cwd=tmp_path, env={**os.environ, "UNDERSTUDY_BIN": server.binary})
    assert ran.returncode == 0, ran.stdout

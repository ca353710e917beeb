"""The client among signals, greenlets, forks, mocks and the tests of an application."""

import asyncio
import gc
import inspect
import os
import signal
import socket
import subprocess
import sys
import weakref
from pathlib import Path
from unittest import mock

import pytest
from support import until

import understudy
from understudy._transport import interrupts


def python(*arguments, **options):
    return subprocess.run([sys.executable, "-B", *arguments], stdout=subprocess.PIPE, text=True, timeout=120, **options)


@pytest.mark.parametrize("name", ["at_exit", "forks", "greenlets", "handlers", "interrupts"])
def test_a_program_reaches_its_end(db, name):
    assert python(Path(__file__).parent / f"programs/{name}.py", check=True).stdout == "done\n"


@pytest.mark.parametrize("runtime", ["threads", "greenlets", "asyncio"])
def test_streams_work_under_the_instrumentation_of_grpc(db, runtime):
    assert python(Path(__file__).parent / "programs/instrumented.py", runtime, check=True).stdout == "done\n"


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

            # This call needs a new probe, and starts the watchdog.
            assert await twin.get("k") is None
            await cancel_others()
            assert not twin._session.locator._is_watching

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
    watch = db.watch("k")
    assert watch.poll(0) is None
    stream = weakref.ref(watch._twin._stream)
    del watch
    db.put("k", "v")
    until(lambda: stream() is None)


@pytest.mark.parametrize("private", [{}, {"_state": mock.Mock(), "_consume_next_event": lambda changed: None}])
def test_a_stream_is_cancelled_if_the_private_names_of_grpcio_change(private):
    call = mock.Mock(spec=["cancel"], **private)
    stream = interrupts.InlineStream(call)
    stream.cancel()
    call.cancel.assert_called_once()
    with pytest.raises(understudy.Unavailable, match="cancelled"):
        next(stream)


def test_streams_work_without_the_private_names_of_grpcio(db, monkeypatch):
    assert interrupts.InlineStream.options()
    monkeypatch.delattr("grpc._channel._SingleThreadedRendezvous._consume_next_event")
    with understudy.Client() as other, other.watch("k") as watch:
        db.put("k", "v")
        assert next(watch).changes == [(b"k", b"v")]


APPLICATION = """
import os, pathlib, pytest, signal, understudy
from understudy._transport import forks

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
    assert not forks.open_channels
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

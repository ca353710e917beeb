"""Turns on OpenTelemetry's instrumentation of gRPC. The argument is threads, greenlets or asyncio."""

import asyncio
import sys

import pytest
from gevent import monkey
from opentelemetry import trace
from opentelemetry.instrumentation.grpc import GrpcAioInstrumentorClient, GrpcInstrumentorClient
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import understudy


def blocking() -> None:
    with understudy.Client() as db, db.watch("k") as watch, db.lock("door") as lock:
        assert watch.poll(0.01) is None
        assert db.put("k", "v", when=[lock.guard])
        assert next(watch).changes == [(b"k", b"v")]
        assert [entry.value for entry in db.scan(understudy.prefix("k"))] == [b"v"]
        assert db.get("k") == b"v"
        with pytest.raises(understudy.errors.Refused):
            db.increment("k")


async def with_asyncio() -> None:
    async with understudy.asyncio.Client() as db, await db.watch("k") as watch, db.lock("door") as lock:
        assert await watch.poll(0.01) is None
        assert await db.put("k", "v", when=[lock.guard])
        assert (await anext(watch)).changes == [(b"k", b"v")]
        assert [entry.value async for entry in await db.scan(understudy.prefix("k"))] == [b"v"]
        assert await db.get("k") == b"v"
        with pytest.raises(understudy.errors.Refused):
            await db.increment("k")
        for _ in range(99):
            await db.get("k")
        assert sum(span.name.endswith("Kv/Get") for span in exporter.get_finished_spans()) == 100


if sys.argv[1] == "greenlets":
    monkey.patch_all(ssl=False)

exporter = InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)
GrpcInstrumentorClient().instrument()
GrpcAioInstrumentorClient().instrument()

with trace.get_tracer("application").start_as_current_span("work"):
    if sys.argv[1] == "asyncio":
        asyncio.run(with_asyncio())
    else:
        blocking()

names = {span.name for span in exporter.get_finished_spans()}
assert "/understudy.v1.Kv/Get" in names, names
assert "/understudy.v1.Cluster/Status" not in names, names
print("done")

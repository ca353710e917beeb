"""Works with OpenTelemetry if the application uses it."""

import copy
import sys
from typing import Any

import grpc

PERIODIC = frozenset({"Cluster/Status", "Leases/KeepAlive", "Leases/KeepAliveMany", "Slots/AdvanceSlot"})
"""These calls would flood a collector."""


def headers() -> list[tuple[str, str]]:
    """The W3C trace context of the current span. There is none unless the application has imported OpenTelemetry."""
    # Another thread may be in the middle of that import.
    current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    if current_span is None or not (span := current_span().get_span_context()).is_valid:
        return []

    parent = ("traceparent", f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}")
    return [parent, ("tracestate", span.trace_state.to_header())] if span.trace_state else [parent]


def interceptor_lists(channel: grpc.aio.Channel) -> list[str]:
    """The names of the attributes that have any."""
    return [name for name, value in vars(channel).items() if name.endswith("_interceptors") and value]


def without_interceptors(channel: Any) -> Any:
    """The same connection without instrumentation, which turns a stream into a generator that cannot be cancelled."""
    if isinstance(channel, grpc.aio.Channel):
        if lists := interceptor_lists(channel):
            channel = copy.copy(channel)
            vars(channel).update({name: [] for name in lists})
        return channel

    while isinstance(inner := getattr(channel, "_channel", None), grpc.Channel):
        channel = inner
    return channel

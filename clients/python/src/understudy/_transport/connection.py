"""One gRPC channel, whose failures are the exceptions of this package."""

import time
import weakref
from typing import Any

import grpc

from ..errors import Error, Unavailable
from . import forks, tracing
from .runtime import Runtime
from .wire import NoAnswer, error_of, messages_of

Headers = list[tuple[str, str]]

_OPTIONS = [
    # A message of a watch has up to 24 MiB.
    ("grpc.max_receive_message_length", 32 << 20),
    # Otherwise all channels to one address share a connection.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    # Pings find a dead connection if no other node can tell, as behind a load balancer.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 5000),
    # Any byte ends that wait. The answer itself comes behind all earlier messages, which takes long on a thin link.
    ("grpc.http2.ping_timeout_ms", 300_000),
    ("grpc.http2.max_pings_without_data", 0),
]


class Connection:
    def __init__(self, runtime: Runtime, address: str, tls: grpc.ChannelCredentials | None) -> None:
        self._runtime = runtime
        self._address = address
        self._channel = runtime.channel(f"dns:///{address}", tls, _OPTIONS)
        forks.open_channels.add(id(self))
        self._methods: dict[str, Any] = {}
        self._calls: set[Any] = set()
        self.streams: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.is_closed = False

    async def call(self, method: str, request: bytes, headers: Headers, deadline: float) -> Any:
        try:
            call = self._start(method, False, request, headers, deadline - time.monotonic())
            return await self._runtime.answer(call, self._calls)
        except grpc.RpcError as failure:
            raise await self.failed(failure) from None

    def open(self, method: str, request: bytes, headers: Headers) -> Any:
        call = self._start(method, True, request, headers, None)
        self.streams[id(call)] = call
        return call

    async def open_pipeline(self, headers: Headers) -> Any:
        """Returns when the node has accepted the stream. Only for asyncio."""
        channel = self._channel
        # Interceptors would not see the calls in a stream.
        if self.is_closed or tracing.interceptor_lists(channel):
            raise Unavailable(f"the connection to {self._address} takes no pipeline")

        method = channel.stream_stream("/understudy.v1.Pipeline/Run", None, messages_of("Pipeline/Run")[1].FromString)
        call = self._runtime.start(method, True, None, metadata=headers)
        self.streams[id(call)] = call
        try:
            await call.wait_for_connection()
            if not await call.initial_metadata():
                # A refusal has only trailers.
                await call.read()
        except grpc.RpcError as failure:
            raise await self.failed(failure) from None
        except BaseException:
            call.cancel()
            raise
        return call

    async def read(self, call: Any) -> Any:
        try:
            return await self._runtime.read(call)
        except grpc.RpcError as failure:
            raise await self.failed(failure) from None

    async def close(self) -> None:
        """Ends the calls in progress with `NoAnswer`."""
        if self.is_closed:
            return
        self.is_closed = True
        for call in [*self._calls, *(stream() for stream in self.streams.valuerefs())]:
            if call is not None:
                call.cancel()
        await self._runtime.close(self._channel)

        # An exception that the application keeps may refer to this connection.
        self._channel = None
        self._methods = {}
        forks.note_closed(id(self))

    def _start(self, method: str, is_stream: bool, request: bytes, headers: Headers, timeout: float | None) -> Any:
        channel = self._channel
        if self.is_closed:
            raise Unavailable(f"the connection to {self._address} was closed")
        if method.startswith("Slots/"):
            # A node that forwards passes these calls on only if it is asked to.
            headers = [*headers, ("understudy-member", "@primary")]
        if method not in tracing.PERIODIC:
            headers = headers + tracing.headers()
        try:
            methods = self._methods
            if method not in methods:
                if is_stream or method in tracing.PERIODIC:
                    channel = tracing.without_interceptors(channel)
                kind = channel.unary_stream if is_stream else channel.unary_unary
                methods[method] = kind(f"/understudy.v1.{method}", None, messages_of(method)[1].FromString)
            return self._runtime.start(methods[method], is_stream, request, timeout=timeout, metadata=headers)
        except ValueError:
            # Another thread can close the channel at any moment.
            if self.is_closed:
                raise NoAnswer(f"the connection to {self._address} was closed") from None
            raise

    async def failed(self, failure: grpc.RpcError) -> Error:
        error = error_of(self._address, failure)
        if failure.code() == grpc.StatusCode.UNAVAILABLE and not error.reason:
            # A new channel connects at once, while this one would back off.
            await self.close()
        return error

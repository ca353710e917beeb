"""The connections to one address, and one attempt of a call there, with its login."""

import copy
import threading
import time
from collections.abc import Awaitable, Callable
from enum import IntEnum, auto
from typing import TypeVar

from ..errors import Error, NotReady, Refused, Unauthenticated, Unavailable
from ..v1.access_pb2 import LoginRequest
from .connection import Connection, Headers
from .runtime import Runtime
from .security import Account, Token
from .wire import may_have_taken_effect

T = TypeVar("T")
Send = Callable[[Connection, Headers], Awaitable[T]]

STREAMS_MAX = 128
"""On one connection. A server allows 256, and further ones would wait."""
REFUSAL_TIME = 1.0
"""A refused password is not sent to the same node again for this time."""
LOGIN_POLL = 0.005


class Lane(IntEnum):
    """Each lane has its own connections, so that keep-alives and probes do not wait behind the application's data."""

    CALLS = auto()
    STREAMS = auto()
    URGENT = auto()


class Node:
    def __init__(self, runtime: Runtime, account: Account, address: str) -> None:
        self.address = address
        self._runtime = runtime
        self._account = account
        self._is_private = account.may_send_secrets(address)
        self._can_log_in = account.security.password is not None and self._is_private
        self._mutex = threading.RLock()
        self._lanes: dict[Lane, list[Connection]] = {}
        self._is_retired = False
        # Members accept the same token, but a standby of the archive and another cluster have other keys.
        self.token = account.token
        self._login: object = None
        self._refusal: tuple[float, Refused] | None = None

    def is_current(self, token: Token, now: float) -> bool:
        """Whether a call would be sent with `token`."""
        # After a refused login the node decides, because it may not need a user yet.
        return token is self.token and (not self._can_log_in or now < token.renew_at or self._refusal is not None)

    def has_many_streams(self) -> bool:
        return sum(len(connection.streams) for connection in self._lanes.get(Lane.STREAMS, ())) >= STREAMS_MAX

    async def attempt(self, lane: Lane, send: Send[T], deadline: float) -> T:
        account = self._account
        connection = self._connection(lane)
        if not self.is_current(self.token, time.monotonic()):
            await self._log_in(connection, self.token, deadline, may_borrow=True)

        is_retry = False
        while True:
            token = self.token
            try:
                return await send(connection, self._headers(token))
            except Unauthenticated as error:
                if not self._is_private and (account.security.password or token.text):
                    message = f"no password or token goes to {self.address} without TLS; give a CA, or allow cleartext"
                    raise Unauthenticated(message, error.reason) from None
                if not self._can_log_in or (is_retry and token.issuer == self.address):
                    raise

            if refusal := await self._log_in(connection, token, deadline, may_borrow=not is_retry):
                raise copy.copy(refusal)
            is_retry = True

    async def disconnect(self, *, permanently: bool = False) -> None:
        with self._mutex:
            self._is_retired |= permanently
            connections = [connection for lane in self._lanes.values() for connection in lane]
            self._lanes.clear()
        for connection in connections:
            await connection.close()

    def _connection(self, lane: Lane) -> Connection:
        # The lists are replaced and never changed, so most calls need no mutex.
        return self._usable(lane) or self._connect(lane)

    def _usable(self, lane: Lane) -> Connection | None:
        for connection in self._lanes.get(lane, ()):
            if not connection.is_closed and (lane is not Lane.STREAMS or len(connection.streams) < STREAMS_MAX):
                return connection
        return None

    def _connect(self, lane: Lane) -> Connection:
        with self._mutex:
            if self._is_retired:
                raise Unavailable(f"the client no longer uses {self.address}")
            if connection := self._usable(lane):
                return connection

            connection = Connection(self._runtime, self.address, self._account.tls)
            self._lanes[lane] = [connection, *(other for other in self._lanes.get(lane, ()) if not other.is_closed)]
            return connection

    def _headers(self, token: Token) -> Headers:
        account = self._account
        if token.text and self._is_private:
            return [("authorization", f"Bearer {token.text}")]
        return [("understudy-user", account.security.user)] if account.security.user else []

    async def _log_in(self, connection: Connection, old: Token, deadline: float, may_borrow: bool) -> Refused | None:
        """Replaces `old`, unless another call does so first. A borrowed token comes from a login at another node."""
        # Unlike a lock, the claim is taken inside `try`, so that no interrupt leaves it behind.
        claim = object()
        try:
            while True:
                with self._mutex:
                    self._login = self._login or claim
                if self._login is claim:
                    return await self._replace_token(connection, old, deadline, may_borrow)

                if connection.is_closed or time.monotonic() >= deadline:
                    raise Unavailable(f"{self.address} has not answered the login")
                await self._runtime.sleep(LOGIN_POLL)
        finally:
            if self._login is claim:
                self._login = None

    async def _replace_token(
        self, connection: Connection, old: Token, deadline: float, may_borrow: bool
    ) -> Refused | None:
        account = self._account
        now = time.monotonic()
        try:
            if self.token is not old:
                return None
            if may_borrow and account.token is not old and now < account.token.renew_at:
                self.token = account.token
                return None
            if self._refusal and now < self._refusal[0]:
                return self._refusal[1]

            request = LoginRequest(user=account.security.user, password=account.security.password)
            response = await connection.call("Access/Login", request.SerializeToString(), [], deadline)
            renew_at = now + response.valid_for.ToMilliseconds() / 1000 * 2 / 3
            self.token = account.token = Token(response.token, renew_at, self.address)
            self._refusal = None
            return None
        except Error as error:
            if isinstance(error, Refused) and not connection.is_closed:
                self._refusal = (time.monotonic() + REFUSAL_TIME, error)
                return error
            if may_have_taken_effect(error):
                # The request itself was not sent.
                raise NotReady(f"cannot log in: {error}") from None
            raise

"""The blocking classes. Each one runs the coroutines of its twin for asyncio in the calling thread."""

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from typing_extensions import Self

from . import asyncio as aio
from ._inputs import Consistency, Durability, ReadPreference, Time
from ._results import Commit, Entry, Position, Transacted
from ._security import Security
from ._streams import Feed
from ._waiting import finish, in_thread
from .errors import Error
from .v1 import kv_pb2 as kv

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")


def _plain(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._twin, *args, **kwargs)

    return call


def _blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finish(method(self._twin, *args, **kwargs))

    # `unittest.mock` follows `__wrapped__`, and would take the method for a coroutine.
    del call.__wrapped__
    vars(call)["__signature__"] = inspect.signature(method)
    return call


def _returning(wrap: Callable[[T], U], method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], U]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return wrap(method(self, *args, **kwargs))

    return call


class _Context:
    _twin: Any

    def __enter__(self) -> Self:
        finish(self._twin.__aenter__())
        return self

    def __exit__(self, *exception: object) -> None:
        finish(self._twin.__aexit__(*exception))


class _Feed(_Context, Generic[T]):
    def __init__(self, twin: Feed[T]) -> None:
        self._twin: Feed[T] = twin

    @property
    def position(self) -> Position:
        return self._twin.position

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return finish(self._twin.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """Ends the iteration, also from another thread."""
        self._twin.close()


class Scan(_Feed[Entry]):
    __doc__ = aio.Scan.__doc__

    def __next__(self) -> Entry:
        # Most entries have already arrived, and need no coroutine.
        try:
            return self._twin._items.popleft()
        except IndexError:
            pass
        return super().__next__()


class Leaders(_Feed[bytes | None]):
    __doc__ = aio.Leaders.__doc__


class Watch(_Feed[Commit]):
    __doc__ = aio.Watch.__doc__

    poll = _blocking(aio.Watch.poll)


class Consumer(_Feed[Commit]):
    __doc__ = aio.Consumer.__doc__

    poll = _blocking(aio.Consumer.poll)
    confirm = _blocking(aio.Consumer.confirm)

    def close(self) -> None:
        """Ends the iteration, also from another thread. Stores the last confirmation, and frees the slot."""
        self.__exit__()


class Lease(_Context):
    __doc__ = aio.Lease.__doc__

    def __init__(self, twin: aio.Lease) -> None:
        self._twin = twin
        self.id = twin.id

    remaining = _plain(aio.Lease.remaining)
    revoke = _blocking(aio.Lease.revoke)


class Lock(_Context):
    __doc__ = aio.Lock.__doc__

    def __init__(self, twin: aio.Lock) -> None:
        self._twin: aio.Lock = twin

    @property
    def token(self) -> int:
        return self._twin.token

    @property
    def guard(self) -> kv.Compare:
        return self._twin.guard

    @property
    def lease(self) -> Lease:
        return Lease(self._twin.lease)

    def __enter__(self) -> Self:
        was_held = self._twin._holding is not None
        try:
            return super().__enter__()
        except BaseException as error:
            if not was_held and not isinstance(error, Error):
                self._twin._abandon(self._twin._holding)
            raise

    def __exit__(self, *exception: object) -> None:
        held = self._twin._holding
        try:
            super().__exit__(*exception)
        except BaseException as error:
            if not isinstance(error, Error):
                self._twin._abandon(held)
            raise

    acquire = _blocking(aio.Lock.acquire)
    owned = _blocking(aio.Lock.owned)
    lost = _blocking(aio.Lock.lost)
    release = _blocking(aio.Lock.release)


class Election(Lock):
    __doc__ = aio.Election.__doc__

    proclaim = _blocking(aio.Election.proclaim)


class Transaction:
    __doc__ = aio.Transaction.__doc__

    def __init__(self, twin: aio.Transaction) -> None:
        self._twin = twin

    get = _blocking(aio.Transaction.get)
    get_entry = _blocking(aio.Transaction.get_entry)
    get_many = _blocking(aio.Transaction.get_many)
    scan = _blocking(aio.Transaction.scan)
    put = _plain(aio.Transaction.put)
    delete = _plain(aio.Transaction.delete)
    delete_range = _plain(aio.Transaction.delete_range)
    increment = _plain(aio.Transaction.increment)
    require = _plain(aio.Transaction.require)


def _as_coroutine(function: Callable[[Transaction], T]) -> Callable[[aio.Transaction], Awaitable[T]]:
    async def run(transaction: aio.Transaction) -> T:
        result = function(Transaction(transaction))
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError("the blocking client cannot run a coroutine; use understudy.asyncio.Client")
        return result

    return run


class _ThreadedClient(aio.Client):
    _wait = staticmethod(in_thread)


class Client(_Context):
    """A client for one cluster, which all threads can share. It connects with its first call."""

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        security: Security | None = None,
        timeout: Time = 30,
        durability: Durability | None = None,
        consistency: Consistency = "linearizable",
        read_preference: ReadPreference = "primary",
        discover: bool = True,
    ) -> None:
        self._twin: aio.Client = _ThreadedClient(
            endpoints,
            security=security,
            timeout=timeout,
            durability=durability,
            consistency=consistency,
            read_preference=read_preference,
            discover=discover,
        )

    def transact(
        self,
        function: Callable[[Transaction], T],
        *,
        durability: Durability | None = None,
        timeout: Time | None = None,
        resolve_for: Time | None = None,
    ) -> T:
        return self.transact_with(function, durability=durability, timeout=timeout, resolve_for=resolve_for).value

    def transact_with(
        self,
        function: Callable[[Transaction], T],
        *,
        durability: Durability | None = None,
        timeout: Time | None = None,
        resolve_for: Time | None = None,
    ) -> Transacted[T]:
        run = _as_coroutine(function)
        return finish(self._twin.transact_with(run, durability=durability, timeout=timeout, resolve_for=resolve_for))

    __init__.__doc__ = aio.Client.__init__.__doc__
    transact.__doc__ = aio.Client.transact.__doc__
    transact_with.__doc__ = aio.Client.transact_with.__doc__

    close = _blocking(aio.Client.close)
    status = _blocking(aio.Client.status)
    get = _blocking(aio.Client.get)
    get_entry = _blocking(aio.Client.get_entry)
    get_many = _blocking(aio.Client.get_many)
    scan = _returning(Scan, _blocking(aio.Client.scan))
    count = _blocking(aio.Client.count)
    put = _blocking(aio.Client.put)
    delete = _blocking(aio.Client.delete)
    increment = _blocking(aio.Client.increment)
    txn = _blocking(aio.Client.txn)
    resolve = _blocking(aio.Client.resolve)
    lease = _returning(Lease, _blocking(aio.Client.lease))
    lock = _returning(Lock, _plain(aio.Client.lock))
    election = _returning(Election, _plain(aio.Client.election))
    leader = _blocking(aio.Client.leader)
    observe = _returning(Leaders, _blocking(aio.Client.observe))
    watch = _returning(Watch, _blocking(aio.Client.watch))
    create_slot = _blocking(aio.Client.create_slot)
    drop_slot = _blocking(aio.Client.drop_slot)
    list_slots = _blocking(aio.Client.list_slots)
    consume = _returning(Consumer, _blocking(aio.Client.consume))
    prepare = _blocking(aio.Client.prepare)
    commit_prepared = _blocking(aio.Client.commit_prepared)
    rollback_prepared = _blocking(aio.Client.rollback_prepared)
    list_prepared = _blocking(aio.Client.list_prepared)

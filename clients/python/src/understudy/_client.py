"""The calls of a client. `_blocking` derives the blocking client from this one."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, TypeVar

from typing_extensions import Self, Unpack

from . import _inputs, _isolation, step
from ._inputs import Consistency, Data, Durability, Range, ReadOptions, ReadPreference, Time, WriteOptions
from ._lease import Lease
from ._lock import Election, Lock
from ._native import Core, Reading
from ._results import Entry, Outcome, Position, Transacted, outcome_of
from ._security import Security, endpoint_list, for_the_core
from ._session import Session
from ._streams import Consumer, Leaders, Scan, Watch
from ._transaction import Transaction, transact
from ._waiting import Wait, in_task
from .errors import NotPrimary, OutcomeUnknown, UsageError
from .v1 import cluster_pb2, slot_pb2, two_phase_pb2
from .v1 import kv_pb2 as kv

T = TypeVar("T")


class Client:
    """A client for one cluster, which all tasks of an event loop can share. It connects with its first call."""

    _wait: Wait = staticmethod(in_task)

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
        """`endpoints` and `security` default to the variables of the command line.

        `timeout` is for a whole call, with its retries. `read_preference` chooses the nodes for reads that are not
        linearizable. Without `discover`, the client uses no other addresses than the endpoints.
        """
        security = for_the_core(_inputs.typed("security", security or Security.from_environment(), Security))
        seconds = _inputs.seconds("timeout", timeout)
        self._read_defaults = (consistency, read_preference)
        self._default_reading = _inputs.reading(self._read_defaults)
        native = Core(endpoint_list(endpoints), security, seconds, _inputs.durability(durability), bool(discover))
        is_from_shell = endpoints is None and not _isolation.is_environment_replaced
        self._session = Session(native, self._wait, is_from_shell)
        self._core = self._session.core

    async def close(self) -> None:
        """Ends all calls and streams. Leases and locks that are still held expire."""
        if call := self._session.native.close():
            # This call, too, ends when the client has stopped.
            with suppress(UsageError):
                await self._wait(call)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def status(self, *, timeout: Time | None = None) -> cluster_pb2.StatusResponse:
        """The state of the cluster, from the primary, or from any node while none is known."""
        call = self._core().status(_inputs.optional_seconds("timeout", timeout))
        return cluster_pb2.StatusResponse.FromString(await self._wait(call))

    # Reads

    def _reading(self, options: ReadOptions) -> Reading:
        return _inputs.reading(self._read_defaults, **options) if options else self._default_reading

    async def get(self, key: Data, **options: Unpack[ReadOptions]) -> bytes | None:
        """None if the key does not exist."""
        return await self._wait(self._core().get(_inputs.key(key), self._reading(options)))

    async def get_entry(self, key: Data, **options: Unpack[ReadOptions]) -> Entry | None:
        """The value with its version, lease and remaining time."""
        return await self._wait(self._core().get_entry(_inputs.key(key), self._reading(options)))

    async def get_many(self, keys: Iterable[Data], **options: Unpack[ReadOptions]) -> list[bytes | None]:
        """Reads up to 10,000 keys at one position, in one call. None stands for a key that does not exist."""
        wanted = _inputs.key_list(keys)
        reading = self._reading(options)
        return await self._wait(self._core().get_many(wanted, reading)) if wanted else []

    async def scan(
        self,
        keys: Range,
        *,
        after: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        **options: Unpack[ReadOptions],
    ) -> Scan:
        """Iterates over the entries in the byte order of their keys.

        With `after`, it begins with the entry that follows this key in the order of the scan, and stays within `keys`.
        """
        bounds = _inputs.bounds(keys, after)
        most = _inputs.limit(limit)
        call = self._core().scan(bounds, most, bool(reverse), bool(keys_only), self._reading(options))
        return Scan(self._wait, await self._wait(call))

    async def count(self, keys: Range, **options: Unpack[ReadOptions]) -> int:
        _inputs.key_range(keys)
        return await self._wait(self._core().count(keys.start, keys.end, self._reading(options)))

    # Writes

    async def _write(
        self,
        method: str,
        request: Any,
        *,
        durability: Durability | None = None,
        request_id: bytes | None = None,
        timeout: Time | None = None,
    ) -> Outcome:
        if request_id is not None:
            request.request_id = _inputs.request_id(request_id)
        if durability:
            request.durability = _inputs.durability(durability)

        call = self._core().write(method, request.SerializeToString(), _inputs.optional_seconds("timeout", timeout))
        return outcome_of(await self._wait(call))

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Time | None = None,
        lease: int | None = None,
        keep_expiry: bool = False,
        keep_value: bool = False,
        must_exist: bool = False,
        previous: bool = False,
        when: Iterable[kv.Compare] = (),
        **options: Unpack[WriteOptions],
    ) -> Outcome:
        """See `step.put`. The outcome is false, and nothing is written, if a condition in `when` does not hold."""
        put = step.put(
            key,
            value,
            ttl=ttl,
            lease=lease,
            keep_expiry=keep_expiry,
            keep_value=keep_value,
            must_exist=must_exist,
            previous=previous,
        )
        return await self._write("Kv/Txn", _single(put, when), **options)

    async def delete(
        self, keys: Data | Range, *, when: Iterable[kv.Compare] = (), **options: Unpack[WriteOptions]
    ) -> int:
        """Deletes a key or a range in one commit, and returns the number of deleted keys."""
        outcome = await self._write("Kv/Txn", _single(step.delete(keys), when), **options)
        return int(outcome.results[0]) if outcome else 0

    async def increment(
        self, key: Data, by: int = 1, *, ttl: Time | None = None, **options: Unpack[WriteOptions]
    ) -> int:
        """Returns the new value. A missing key counts as 0, and only such a key gets the `ttl`."""
        outcome = await self._write("Kv/Txn", _single(step.increment(key, by, ttl=ttl), ()), **options)
        return int(outcome.results[0])

    async def txn(
        self,
        *,
        when: Iterable[kv.Compare] = (),
        then: Iterable[kv.Step] = (),
        otherwise: Iterable[kv.Step] = (),
        **options: Unpack[WriteOptions],
    ) -> Outcome:
        """Atomically runs `then` if all conditions hold, or else `otherwise`."""
        return await self._write("Kv/Txn", kv.TxnRequest(txn=_inputs.txn(when, then, otherwise)), **options)

    async def transact(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        durability: Durability | None = None,
        timeout: Time | None = None,
        resolve_for: Time | None = None,
    ) -> T:
        """Runs `function` as a serializable transaction, and returns its result.

        After a conflict the function runs again, so it should have no other effects. If it raises, nothing is written.
        If the outcome of the commit is unknown at the timeout, the client goes on asking for `resolve_for`.
        """
        return (
            await self.transact_with(function, durability=durability, timeout=timeout, resolve_for=resolve_for)
        ).value

    async def transact_with(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        durability: Durability | None = None,
        timeout: Time | None = None,
        resolve_for: Time | None = None,
    ) -> Transacted[T]:
        """Like `transact`, but also returns the position and the token of the transaction."""
        runs = self._core().transact(
            _inputs.durability(durability),
            _inputs.optional_seconds("timeout", timeout),
            _inputs.optional_seconds("resolve_for", resolve_for),
        )
        return await transact(self._wait, runs, function)

    async def resolve(self, unknown: OutcomeUnknown, *, max_age: Time = 300.0, timeout: Time | None = None) -> Outcome:
        """Sends a write again under its request id, so that it has taken effect once if this call returns.

        For `transact`, a false outcome means that nothing was written. Keep `max_age` at least five minutes below
        the cluster's `request_id_retention`.
        """
        _inputs.typed("the error", unknown, OutcomeUnknown)
        limits = (_inputs.seconds("max_age", max_age), _inputs.optional_seconds("timeout", timeout))
        call = self._core().resolve(unknown.method, unknown.request, unknown.sent_at, *limits)
        return outcome_of(await self._wait(call))

    # Leases, locks and elections

    async def lease(self, ttl: Time) -> Lease:
        """Grants a lease, and keeps it alive until it is revoked. Choose a `ttl` well above the time of a failover."""
        held = await self._wait(self._core().lease(_inputs.seconds("ttl", ttl, least=1)))
        lease = Lease(self._wait, held)
        held.keep()
        return lease

    def lock(self, name: Data, *, ttl: Time = 15, blocking_timeout: Time | None = None) -> Lock:
        """A contender that has not acquired the lock yet. If a holder dies, the lock is released after `ttl`."""
        return Lock(self._session, name, ttl, blocking_timeout)

    def election(self, name: Data, value: Data, *, ttl: Time = 15, blocking_timeout: Time | None = None) -> Election:
        """A candidate, which leads while it holds the lock `name`."""
        return Election(self._session, name, ttl, blocking_timeout, value)

    async def leader(self, name: Data) -> bytes | None:
        """The value of the leader of an election; None if there is no candidate."""
        return await self._wait(self._core().leader(_inputs.key(name)))

    async def observe(self, name: Data) -> Leaders:
        """Iterates over what `leader` returns: now, and after each change."""
        return await Leaders(self._session, _inputs.key(name))._open()

    # Watches and slots

    async def watch(
        self,
        keys: Data | Range,
        *more: Data | Range,
        after: Position | None = None,
        progress: bool = False,
        previous: bool = False,
    ) -> Watch:
        """Iterates over the commits after a position, by default over those after this call.

        With `progress`, a commit without changes comes about once a second. With `previous`, each change has the
        entry that it has replaced.
        """
        request = kv.WatchRequest(
            keys=[_inputs.keys(each) for each in (keys, *more)],
            after=None if after is None else _inputs.position(after),
            return_previous=previous,
        )
        call = self._core().watch(request.SerializeToString(), bool(progress), self._default_reading)
        try:
            return Watch(self._wait, await self._wait(call))
        except NotPrimary as error:
            message = f'{error}; to watch a standby, give after, or give the client consistency="eventual"'
            raise NotPrimary(message, error.reason, error.metadata) from None

    async def create_slot(self, name: str, *keys: Data | Range, temporary: bool = False) -> Position:
        """Creates a logical slot, by default for all keys. It has the commits after the returned position."""
        request = slot_pb2.CreateSlotRequest(
            name=_inputs.typed("name", name, str),
            kind=slot_pb2.SLOT_KIND_LOGICAL,
            keys=[_inputs.keys(each) for each in keys],
            temporary=temporary,
        )
        return (await self._write("Slots/CreateSlot", request)).position

    async def drop_slot(self, name: str) -> None:
        await self._write("Slots/DropSlot", slot_pb2.DropSlotRequest(name=_inputs.typed("name", name, str)))

    async def list_slots(self) -> list[slot_pb2.Slot]:
        return list(slot_pb2.ListSlotsResponse.FromString(await self._wait(self._core().list_slots())).slots)

    async def consume(self, name: str, *, after: Position | None = None) -> Consumer:
        """Becomes the consumer of a slot, by default from its confirmed position."""
        request = slot_pb2.ConsumeRequest(
            name=_inputs.typed("name", name, str),
            after=None if after is None else _inputs.position(after),
        )
        return Consumer(self._wait, *await self._wait(self._core().consume(request.SerializeToString())))

    # Two-phase commit

    async def prepare(
        self,
        global_id: str,
        *,
        when: Iterable[kv.Compare] = (),
        then: Iterable[kv.Step] = (),
        otherwise: Iterable[kv.Step] = (),
        **options: Unpack[WriteOptions],
    ) -> Outcome:
        """Like `txn`, but hides the writes and locks the keys. Nothing is prepared if the outcome is false."""
        txn = _inputs.txn(when, then, otherwise)
        request = two_phase_pb2.PrepareRequest(global_id=_inputs.typed("global_id", global_id, str), txn=txn)
        return await self._write("TwoPhase/Prepare", request, **options)

    async def commit_prepared(self, global_id: str, **options: Unpack[WriteOptions]) -> Outcome:
        request = two_phase_pb2.FinishPreparedRequest(global_id=_inputs.typed("global_id", global_id, str))
        return await self._write("TwoPhase/CommitPrepared", request, **options)

    async def rollback_prepared(self, global_id: str, **options: Unpack[WriteOptions]) -> Outcome:
        request = two_phase_pb2.FinishPreparedRequest(global_id=_inputs.typed("global_id", global_id, str))
        return await self._write("TwoPhase/RollbackPrepared", request, **options)

    async def list_prepared(self) -> list[two_phase_pb2.PreparedTransaction]:
        """The oldest comes first."""
        answer = await self._wait(self._core().list_prepared())
        return list(two_phase_pb2.ListPreparedResponse.FromString(answer).transactions)


def _single(only: kv.Step, when: Iterable[kv.Compare]) -> kv.TxnRequest:
    request = kv.TxnRequest()
    request.txn.then.append(only)
    if when != ():
        request.txn.compares.extend(when)
    return request

"""Fair locks and elections, by the protocol that all clients share: see docs/guide/expiry.md."""

import math
import re
import threading
import time
from contextlib import suppress
from operator import attrgetter
from typing import Any, NamedTuple

from typing_extensions import Self

from . import _inputs, compare, step
from ._inputs import Data, Time
from ._lease import Lease, exit_deadline
from ._results import Position, position_of
from ._session import GRACE_TIME, Session, time_left
from ._streams import Feed, Pages, Watch
from ._transport.wire import HISTORY_GONE
from .errors import (
    LimitExceeded,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    PositionAbandoned,
    PositionTooOld,
    PreconditionFailed,
    Unavailable,
    UnknownLease,
    UsageError,
)
from .v1 import kv_pb2 as kv

LEASE_DIGITS = 16
LEAVE_TIME = 0.5
"""For leaving the queue after the wait. A program that then exits would otherwise block others until the TTL."""
CHECK_TIME_MIN = 1.0
"""For reading the key of a lock, however short the wait for its loss is."""
LOSS_POLL = 0.1
"""A holder that waits for the loss of its lock looks at its lease this often."""


class _Holding(NamedTuple):
    lease: Lease
    key: bytes
    created_lsn: int
    token: int


class Lock:
    """One contender for a lock. It is not reentrant, and each thread or task needs its own.

    A process can be paused at any moment, and then loses the lock without knowing it. So make writes to the cluster
    depend on `guard`, and pass `token` to other systems.
    """

    def __init__(
        self, session: Session, name: Data, ttl: Time, blocking_timeout: Time | None, value: Data = b""
    ) -> None:
        name = _inputs.data("the name of a lock", _inputs.key(name), _inputs.KEY_BYTES_MAX - 1 - LEASE_DIGITS)
        self._session = session
        self._prefix = name + b"/"
        self._ttl = _inputs.seconds("ttl", ttl, least=1)
        self._blocking_timeout = blocking_timeout
        self._value = _inputs.value(value)
        self._mutex = threading.Lock()
        self._claim: object = None
        self._holding: _Holding | None = None

    @property
    def token(self) -> int:
        """The fencing token, which is higher than those of all earlier holders: the revision of the holder's key."""
        return self._held().token

    @property
    def guard(self) -> kv.Compare:
        """A condition that holds exactly as long as this holder has the lock."""
        held = self._held()
        return compare.created_lsn(held.key, "==", held.created_lsn)

    @property
    def lease(self) -> Lease:
        """Keys with this lease are deleted when the lock is released."""
        return self._held().lease

    async def acquire(self, blocking: bool = True, blocking_timeout: Time | None = None) -> bool:
        """Returns False if others are still ahead after `blocking_timeout`, or at once without `blocking`.

        In an outage, the call ends half a second after `blocking_timeout`, with False or `Unavailable`, but one attempt
        always gets 3 seconds. Without a `blocking_timeout`, the client's timeout holds.
        """
        limit = self._blocking_timeout if blocking_timeout is None else blocking_timeout
        wait = math.inf if limit is None else _inputs.seconds("blocking_timeout", limit, least=0)
        until = time.monotonic() + (wait if blocking else 0)
        deadline = time.monotonic() + max(wait + LEAVE_TIME, GRACE_TIME)
        session = self._session
        if not blocking:
            deadline = session.deadline(deadline)

        claim = object()
        try:
            with self._mutex:
                self._claim = self._claim or claim
            if self._claim is not claim:
                raise UsageError("this lock object is in use; call lock() in each thread or task")

            # A contender that loses its lease while it waits joins the queue again.
            while True:
                lease = await Lease._grant(session, self._ttl, session.deadline(deadline))
                try:
                    self._holding = await self._contend(lease, until, deadline)
                finally:
                    try:
                        if self._holding is None:
                            await lease._end(min(deadline, exit_deadline(session, has_failed=True)))
                    except BaseException:
                        lease._abandon()
                        raise
                if self._holding or time.monotonic() >= until:
                    return self._holding is not None
        finally:
            if self._holding is None and self._claim is claim:
                self._claim = None

    async def owned(self) -> bool:
        """Asks the cluster whether this contender still has the lock. Without an answer, its lease decides."""
        return await self._is_owned(self._session.deadline())

    async def _is_owned(self, deadline: float) -> bool:
        held = self._holding
        if held is None or not held.lease.remaining():
            return False

        with suppress(Unavailable):
            await self._check_key(held, deadline)
        return held.lease.remaining() > 0

    async def lost(self, timeout: Time | None = None) -> bool:
        """Waits until the lock is lost, may be lost, or is released. Returns False if `timeout` has passed first."""
        held = self._held()
        until = time.monotonic() + (math.inf if timeout is None else _inputs.seconds("timeout", timeout, least=0))

        def nap() -> float:
            return max(0.0, min(held.lease.remaining(), until - time.monotonic(), LOSS_POLL))

        while held.lease.remaining():
            try:
                position = await self._check_key(held, max(until, time.monotonic() + CHECK_TIME_MIN))
                if not nap():
                    break
                async with Watch(self._session, [kv.Keys(key=held.key)], position) as watch:
                    while (seconds := nap()) and not await watch.poll(seconds):
                        pass
            except (Unavailable, PositionAbandoned, *HISTORY_GONE):
                await self._session.runtime.sleep(nap())
            if not nap():
                break
        return not held.lease.remaining()

    async def release(self) -> None:
        """Raises `LockLost` if somebody else may have had the lock meanwhile."""
        await self._release(has_failed=False)

    async def _release(self, has_failed: bool) -> None:
        held = self._held()
        deadline = self._session.deadline()
        was_lost = False
        try:
            was_lost = not has_failed and not await self._is_owned(deadline)
        except BaseException:
            has_failed = True
            raise
        finally:
            self._holding = None
            self._claim = None
            try:
                await held.lease._end(min(deadline, exit_deadline(self._session, has_failed)))
            except BaseException:
                held.lease._abandon()
                raise

        if was_lost:
            raise LockLost(
                f"the lock {self._prefix[:-1]!r} may have been lost while it was held; check the work under it"
            )

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise LockTimeout(f"somebody else has the lock {self._prefix[:-1]!r}; try again later")
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        await self._release(has_failed=kind is not None)

    def _abandon(self, held: _Holding | None) -> None:
        """Releases in the background what an interrupt has left half acquired or half released."""
        if held is None:
            return
        if self._holding is held:
            self._holding = None
            self._claim = None
        held.lease._abandon()

    def _held(self) -> _Holding:
        if self._holding is None:
            raise UsageError("the lock is not held; acquire it first")
        return self._holding

    async def _check_key(self, held: _Holding, deadline: float) -> Position:
        """Gives the lease up if the key is gone. Returns the position of the read."""
        request = kv.GetRequest(key=held.key)
        timeout = min(held.lease.remaining(), time_left(deadline))
        response: kv.GetResponse = await self._session.router.call("Kv/Get", request, timeout)
        if response.info.created_lsn != held.created_lsn:
            held.lease._give_up()
        return position_of(response.read_position)

    async def _contend(self, lease: Lease, until: float, deadline: float) -> _Holding | None:
        """Joins the queue once. None if the place was lost, or if the time is over."""
        key = self._prefix + b"%016x" % lease.id
        join = kv.Txn(then=[step.put(key, self._value, lease=lease.id)])
        session = self._session
        try:
            joined = await session.txn(join, durability="on", timeout=time_left(session.deadline(deadline)))
        except (OutcomeUnknown, UnknownLease) as error:
            # The end of the lease deletes the key, if it was written.
            if time.monotonic() < until:
                return None
            raise Unavailable("could not join the queue of the lock; try again") from error

        while True:
            entries, position = await read_queue(session, self._prefix, session.deadline(deadline), keys_only=True)
            place = next((index for index, entry in enumerate(entries) if entry.key == key), None)
            if place is None or not _is_contender(self._prefix, entries[place]) or not lease.remaining():
                return None
            created_lsn = entries[place].info.created_lsn
            holding = _Holding(lease, key, created_lsn, joined.revision or created_lsn)
            predecessor = self._last_contender(entries[:place])
            if predecessor is None:
                return holding

            del entries
            watched = [kv.Keys(key=predecessor), kv.Keys(key=key)]
            try:
                async with Watch(session, watched, position) as watch:
                    while lease.remaining() and time.monotonic() < until:
                        if await watch._has_changed(until, deadline):
                            break
            except (PositionTooOld, PositionAbandoned):
                continue
            except Unavailable:
                if time.monotonic() < until:
                    raise
            if time.monotonic() >= until:
                return None
            if await self._is_oldest(holding, session.deadline(deadline)):
                return holding

    def _last_contender(self, earlier: list[kv.Entry]) -> bytes | None:
        for entry in earlier:
            if not entry.info.lease and not entry.info.HasField("ttl") and _is_contender(self._prefix, entry):
                problem = f"the key {entry.key!r} blocks the lock and never expires"
                raise PreconditionFailed(f"{problem}; delete the key, or rename the lock", "PRECONDITION_FAILED")
        return next((entry.key for entry in reversed(earlier) if _is_contender(self._prefix, entry)), None)

    async def _is_oldest(self, holding: _Holding, deadline: float) -> bool:
        """Whether no key under the prefix is older. The primary compares them, so the queue need not be sent."""
        compares = [
            compare.created_lsn(holding.key, "==", holding.created_lsn),
            compare.created_lsn(_inputs.prefix(self._prefix), ">=", holding.created_lsn),
        ]
        request = kv.TxnRequest(txn=kv.Txn(compares=compares))
        try:
            response: kv.TxnResponse = await self._session.router.call("Kv/Txn", request, time_left(deadline))
        except LimitExceeded:
            return False
        return response.succeeded and holding.lease.remaining() > 0


class Election(Lock):
    """A candidate: a lock whose holder publishes a value, which others read with `Client.leader`."""

    async def proclaim(self, value: Data) -> None:
        """Changes the value that others see."""
        held = self._held()
        txn = kv.Txn(compares=[self.guard], then=[step.put(held.key, value, keep_expiry=True)])
        if not await self._session.txn(txn):
            held.lease._give_up()
            raise LockLost("not written: this candidate is no longer the leader; campaign again")


class Leaders(Feed[bytes | None]):
    """The value of the leader of an election: now, and after each change. None means that there is no candidate.

    A leader that is quickly replaced may be left out.
    """

    _method = "Kv/Watch"

    def __init__(self, session: Session, prefix: bytes) -> None:
        super().__init__(session, kv.WatchRequest(), session.timeout(), False)
        self._prefix = prefix
        self._last: object = None

    async def _open(self, deadline: float = math.inf) -> Self:
        """Reads the leader, and watches what could end its term."""
        deadline = self._session.deadline(deadline)
        leader, self.position = await read_leader(self._session, self._prefix, deadline)
        keys = kv.Keys(prefix=self._prefix) if leader is None else kv.Keys(key=leader.key)
        self._request = kv.WatchRequest(keys=[keys], after=_inputs.position(self.position))

        value = None if leader is None else leader.value
        if self._last != (keys.key, value):
            self._last = (keys.key, value)
            self._items += [value]
        return await super()._open(deadline)

    def _take(self, message: kv.WatchResponse) -> None:
        if message.changes:
            self._disconnect()


class _Messages(Pages[kv.Entry]):
    """A queue may be long, and most of its entries need no closer look."""

    def _convert(self, entries: Any) -> list[kv.Entry]:
        return list(entries)


async def read_leader(session: Session, prefix: bytes, deadline: float) -> tuple[kv.Entry | None, Position]:
    entries, position = await read_queue(session, prefix, deadline, keys_only=False)
    return next((entry for entry in entries if _is_contender(prefix, entry)), None), position


async def read_queue(
    session: Session, prefix: bytes, deadline: float, *, keys_only: bool
) -> tuple[list[kv.Entry], Position]:
    """All entries under the prefix in the order of their arrival, and the position at which they were read."""
    read = session.read_options(consistency="linearizable", timeout=time_left(deadline))
    scan = await _Messages._begin(session, _inputs.prefix(prefix), read, keys_only=keys_only)
    return sorted(await scan._rest(deadline), key=attrgetter("info.created_lsn")), scan.position


def _is_contender(prefix: bytes, entry: kv.Entry) -> bool:
    """The prefix of a lock also covers the application's own keys, and locks with longer names."""
    rest = entry.key[len(prefix) :]
    lease = entry.info.lease or None
    # A contender is created with a lease. Overwritten without one, it keeps its place, because its guard still holds.
    if re.fullmatch(rb"[0-9a-fA-F]{16}", rest):
        return lease is not None or entry.info.write_count > 1
    if lease is None or not re.fullmatch(rb"[+-]?[0-9a-fA-F]+", rest):
        return False

    # Clients of etcd write the id without leading zeros, and with a sign.
    return int(rest, 16) == (lease if lease < 2**63 else lease - 2**64)

"""Fair locks and elections, by the protocol that all clients share: see docs/guide/expiry.md."""

from contextlib import suppress

from typing_extensions import Self

from . import _inputs
from ._inputs import Data, Time
from ._lease import Lease
from ._native import LOCK_NAME_BYTES_MAX, Held
from ._session import Session
from .errors import Error, LockLost, LockTimeout, UsageError
from .v1 import kv_pb2 as kv


class Lock:
    """One contender for a lock. It is not reentrant, and each thread or task needs its own.

    A process can be paused at any moment, and then loses the lock without knowing it. So make writes to the cluster
    depend on `guard`, and pass `token` to other systems.
    """

    def __init__(
        self, session: Session, name: Data, ttl: Time, blocking_timeout: Time | None, value: Data = b""
    ) -> None:
        self._core = session.core
        self._wait = session.wait
        self._name = _inputs.data("the name of a lock", _inputs.key(name), LOCK_NAME_BYTES_MAX)
        self._ttl = _inputs.seconds("ttl", ttl, least=1)
        self._blocking_timeout = blocking_timeout
        self._value = _inputs.value(value)
        self._claims: dict[str, object] = {}
        """Names the `acquire` that uses this object. Unlike a mutex, `setdefault` is safe in a signal handler."""
        self._holding: Held | None = None

    @property
    def token(self) -> int:
        """The fencing token, which is higher than those of all earlier holders: the revision of the holder's key."""
        return self._held().token()

    @property
    def guard(self) -> kv.Compare:
        """A condition that holds exactly as long as this holder has the lock."""
        return kv.Compare.FromString(self._held().guard())

    @property
    def lease(self) -> Lease:
        """Keys with this lease are deleted when the lock is released."""
        return Lease(self._wait, self._held())

    async def acquire(self, blocking: bool = True, blocking_timeout: Time | None = None) -> bool:
        """Returns False if others are still ahead after `blocking_timeout`, or at once without `blocking`.

        In an outage, the call ends half a second after `blocking_timeout`, with False or `Unavailable`, but one attempt
        always gets 3 seconds. Without a `blocking_timeout`, the client's timeout holds.
        """
        limit = self._blocking_timeout if blocking_timeout is None else blocking_timeout
        seconds = _inputs.optional_seconds("blocking_timeout", limit, least=0)

        claim = object()
        try:
            if self._claims.setdefault("user", claim) is not claim:
                raise UsageError("this lock object is in use; call lock() in each thread or task")
            call = self._core().acquire(self._name, self._value, self._ttl, seconds if blocking else 0)
            self._holding = await self._wait(call)
            if self._holding is None:
                self._claims.clear()
                return False
            self._holding.keep()
            return True
        except BaseException:
            if self._claims.get("user") is claim:
                self._abandon(self._holding)
                self._claims.clear()
            raise

    async def owned(self) -> bool:
        """Asks the cluster whether this contender still has the lock. Without an answer, its lease decides."""
        held = self._holding
        call = held.check() if held else None
        return call is not None and await self._wait(call)

    async def lost(self, timeout: Time | None = None) -> bool:
        """Waits until the lock is lost, may be lost, or is released. Returns False if `timeout` has passed first."""
        call = self._held().lost(_inputs.optional_seconds("timeout", timeout, least=0))
        return call is None or await self._wait(call)

    async def release(self) -> None:
        """Raises `LockLost` if somebody else may have had the lock meanwhile."""
        held = self._held()
        try:
            call = held.leave(False)
            was_held = call is not None and await self._wait(call)
        finally:
            self._abandon(held)
        if not was_held:
            raise LockLost(f"the lock {self._name!r} may have been lost while it was held; check the work under it")

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise LockTimeout(f"somebody else has the lock {self._name!r}; try again later")
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        if kind is None:
            return await self.release()

        held = self._held()
        try:
            with suppress(Error):
                if call := held.leave(True):
                    await self._wait(call)
        finally:
            self._abandon(held)

    def _abandon(self, held: Held | None) -> None:
        """Frees this object, and releases in the background what an interrupt has left half acquired or released."""
        if held is None:
            return
        held.abandon()
        if self._holding is held:
            self._holding = None
            self._claims.clear()

    def _held(self) -> Held:
        if self._holding is None:
            raise UsageError("the lock is not held; acquire it first")
        return self._holding


class Election(Lock):
    """A candidate: a lock whose holder publishes a value, which others read with `Client.leader`."""

    async def proclaim(self, value: Data) -> None:
        """Changes the value that others see."""
        if not await self._wait(self._held().proclaim(_inputs.value(value))):
            raise LockLost("not written: this candidate is no longer the leader; campaign again")

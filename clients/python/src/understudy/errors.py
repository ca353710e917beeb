"""The exceptions. Each reason of the server has a class with its name: `NOT_A_NUMBER` is `NotANumber`.

A write has changed nothing if it raises any of them except `OutcomeUnknown` and `ResultsExpired`.
"""

from collections.abc import Mapping


class Error(Exception):
    """`reason` and `metadata` are those of the server, and are empty if the error has another source."""

    def __init__(self, message: str, reason: str = "", metadata: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.metadata = dict(metadata or {})


class Unavailable(Error):
    """The client has retried until its timeout. The same call may succeed later."""


class Refused(Error):
    """The client does not retry, because the answer stays the same until somebody changes something."""


class OutcomeUnknown(Error):
    """The write may have taken effect, or may still do so. `Client.resolve` asks again.

    The exception can be pickled. Its `__cause__` is the error of the last attempt. If `revoke` or `confirm` runs out
    of time, the exception is also an `Unavailable`, because these calls are harmless to repeat.
    """

    request_id: bytes
    method: str
    request: bytes
    """The serialized message."""
    sent_at: float
    """The time of the first attempt, in seconds since 1970."""


class ResultsExpired(Error):
    """An earlier request with this id took effect, but its results are older than `history_retention`."""


class Conflict(Error):
    """Others kept changing what the function of `transact` read, until the timeout."""


class LockTimeout(Error):
    """Somebody else still had the lock after `blocking_timeout`."""


class LockLost(Error):
    """The lock may have passed to somebody else before its holder released it."""


class UsageError(Error, RuntimeError):
    """An object is used after its end, in the child of a fork, or beside the fixture of a test."""


class TlsError(Refused):
    """The TLS settings of the client do not fit those of the server."""


# The reasons of the server. The base class tells whether the client has retried.


class NotPrimary(Unavailable):
    """Another node is the primary."""


class NoPrimary(Unavailable):
    """This node knows no primary, for example during an election."""


class NotReady(Unavailable):
    """The node is starting or stopping, or has no data to answer from."""


class NotConfirmed(Unavailable):
    """No majority of voters confirmed the primary in time."""


class PreconditionFailed(Refused):
    """A precondition does not hold."""


class RequestIdReused(Refused):
    """A commit with other operations has this request id."""


class CommitOutcomeUnknown(Unavailable):
    """The wait for a commit ended early. Applications see this as the cause of `OutcomeUnknown`."""


class QueueFull(Unavailable):
    """Too many commits wait on the primary."""


class NoSpace(Unavailable):
    """The disk of the primary is full."""


class LimitExceeded(Refused, ValueError):
    """A key, a value, a request or its result is too large."""


class InvalidArgument(Refused, ValueError):
    """The request is malformed or contradictory."""


class WrongCluster(Refused):
    """The request or its token is for another cluster."""


class WrongNode(Refused):
    """Reserved: the request is for another node."""


class PositionAbandoned(Refused):
    """A failover lost the position of the token or read."""


class PositionNotReached(Unavailable):
    """The node did not reach the position in time."""


class PositionTooOld(Refused):
    """The cluster no longer has the history of the position."""


class TooStale(Unavailable):
    """The node's data is older than `max_staleness`."""


class TooManyReads(Unavailable):
    """Too many reads wait, or too many scans run."""


class NodeBusy(Unavailable):
    """The node is at its limit of connections, requests or bytes."""


class ScanExpired(Unavailable):
    """The client stopped reading a scan."""


class NotLeader(Unavailable):
    """Reserved: another node is the Raft leader."""


class WalRemoved(Refused):
    """The node no longer has the requested WAL."""


class WalDamaged(Refused):
    """The requested WAL is damaged on this node."""


class Unauthenticated(Refused):
    """The token or password is missing, wrong or expired."""


class PermissionDenied(Refused):
    """The user's roles or the host rules do not allow the request."""


class RateLimited(Unavailable):
    """The user is at a limit, or has tried too many passwords."""


class NotANumber(Refused):
    """An increment met a value that is not a decimal integer."""


class NumberOverflow(Refused):
    """The result of an increment does not fit into 64 bits."""


class UnknownLease(Refused):
    """The lease has expired, was revoked, or never existed."""


class KeyLocked(Refused):
    """A prepared transaction kept a key locked until the deadline."""


class GlobalIdInUse(Refused):
    """Another prepared transaction has this global id."""


class UnknownGlobalId(Refused):
    """No prepared transaction has this global id."""


class TooManyPrepared(Refused):
    """The cluster is at a limit for prepared transactions."""


class TooManyWatchers(Unavailable):
    """The node is at its limit of watches."""


class UnknownSlot(Refused):
    """No slot has this name."""


class SlotActive(Refused):
    """Another consumer has the slot."""


class SlotLost(Refused):
    """The cluster no longer keeps the WAL of the slot."""


class UnknownSubscription(Refused):
    """No subscription has this name."""


class NameInUse(Refused):
    """Another slot, subscription or lease has this name or id."""


class Internal(Unavailable):
    """The node failed unexpectedly; its log has more."""

"""The methods of the services, and what a gRPC status means for the next attempt."""

import functools
from typing import Any

from google.protobuf.message_factory import GetMessageClass
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status
from grpc import StatusCode

from .. import errors
from ..v1 import access_pb2, cluster_pb2, kv_pb2, lease_pb2, pipeline_pb2, slot_pb2, two_phase_pb2

_SERVICES = {
    name: service
    for module in (access_pb2, cluster_pb2, kv_pb2, lease_pb2, pipeline_pb2, slot_pb2, two_phase_pb2)
    for name, service in module.DESCRIPTOR.services_by_name.items()
}
_FINAL_CODES = {
    StatusCode.ALREADY_EXISTS,
    StatusCode.FAILED_PRECONDITION,
    StatusCode.INVALID_ARGUMENT,
    StatusCode.NOT_FOUND,
    StatusCode.OUT_OF_RANGE,
    StatusCode.PERMISSION_DENIED,
    StatusCode.UNAUTHENTICATED,
    StatusCode.UNIMPLEMENTED,
}
# gRPC reports a failed handshake as UNAVAILABLE, and names the cause only in its text.
_TLS_CAUSES = ("CERTIFICATE_VERIFY_FAILED", "WRONG_VERSION_NUMBER", "Hostname Verification", "not in peer certificate")

_CODES = {code.value[0]: code for code in StatusCode}

NO_ANSWER_IN_TIME = "no answer in time; check that the server runs, or allow more time"
HISTORY_GONE = (errors.PositionTooOld, errors.WalRemoved, errors.WalDamaged)
"""These refusals concern one node. Another one may keep more history, for example if the first was just seeded."""


class NoAnswer(errors.Unavailable):
    """The connection or the deadline ended an attempt, or the reason of the node is unknown to this client."""


class Unconfirmed(errors.OutcomeUnknown, errors.Unavailable):
    """A call that is harmless to repeat may have taken effect."""


@functools.cache
def messages_of(method: str) -> tuple[Any, Any]:
    """The classes of the request and the response of a method such as `Kv/Get`."""
    service, name = method.split("/")
    found = _SERVICES[service].methods_by_name[name]
    return GetMessageClass(found.input_type), GetMessageClass(found.output_type)


def class_of(reason: str) -> type[errors.Error] | None:
    found = getattr(errors, reason.title().replace("_", ""), None)
    is_reason = isinstance(found, type) and issubclass(found, (errors.Refused, errors.Unavailable))
    return found if is_reason else None


def error_of(address: str, failure: Any) -> errors.Error:
    """Converts a `grpc.RpcError`."""
    info = ErrorInfo()
    for name, value in failure.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            for detail in Status.FromString(value).details:
                detail.Unpack(info)
    return _error(address, failure.code(), failure.details() or "", info)


def error_in(address: str, failure: kv_pb2.CommitFailure) -> errors.Error:
    """Converts the failure of one call among many."""
    info = ErrorInfo(domain="understudy", reason=failure.reason, metadata=failure.metadata)
    return _error(address, _CODES.get(failure.code, StatusCode.UNKNOWN), failure.message, info)


def _error(address: str, code: StatusCode, details: str, info: Any) -> errors.Error:
    if info.domain == "understudy" and (known := class_of(info.reason)):
        return known(details, info.reason, info.metadata)

    message = f"{address}: {details}"
    if code == StatusCode.UNIMPLEMENTED:
        return errors.Refused(f"{address} does not know the call; update it, or give the address of its --listen")
    if code in _FINAL_CODES:
        return errors.Refused(message, info.reason, info.metadata)
    if any(cause in message for cause in _TLS_CAUSES):
        return errors.TlsError(f"{message}; check that the server has TLS, its CA, and the host in its certificate")
    if not info.reason:
        message = f"{address}: {_explain(code, details)}"
    return NoAnswer(message, info.reason, info.metadata)


def _explain(code: StatusCode, details: str) -> str:
    """Replaces the words of gRPC for the usual failures of a connection."""
    if code in (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED):
        return NO_ANSWER_IN_TIME
    if "Connection refused" in details:
        return "the connection was refused; check that the server runs"
    if details.startswith(("Stream removed", "Socket closed", "recvmsg", "sendmsg")):
        return "the connection broke; check that the server runs"
    return details


def may_have_taken_effect(error: errors.Error) -> bool:
    return isinstance(error, (NoAnswer, errors.CommitOutcomeUnknown, errors.Internal))


def may_retry(error: errors.Error) -> bool:
    # An operator has ended the wait, so the client must not begin it again.
    is_cancelled = isinstance(error, errors.CommitOutcomeUnknown) and error.metadata.get("why") == "cancelled"
    return isinstance(error, errors.Unavailable) and not is_cancelled


def suggests_failover(error: errors.Error) -> bool:
    """After other errors that may be retried, the node is the right one, but is busy."""
    if isinstance(error, errors.CommitOutcomeUnknown):
        return error.metadata.get("why") not in ("deadline", "busy")
    return isinstance(
        error,
        (
            NoAnswer,
            errors.NotPrimary,
            errors.NoPrimary,
            errors.NotReady,
            errors.NotConfirmed,
            errors.TooStale,
            errors.PositionNotReached,
        ),
    )

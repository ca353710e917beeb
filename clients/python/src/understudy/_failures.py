"""Makes the exceptions for the errors of the core."""

from collections.abc import Mapping

from . import errors


class Unconfirmed(errors.OutcomeUnknown, errors.Unavailable):
    """A call that is harmless to repeat may have taken effect."""


def known(kind: str, message: str, reason: str, metadata: Mapping[str, str] | None) -> errors.Error:
    """`kind` names a class. The class of the reason replaces it if that is a subclass."""
    base: type[errors.Error] = getattr(errors, kind)
    of_reason = getattr(errors, reason.title().replace("_", ""), base)
    return (of_reason if issubclass(of_reason, base) else base)(message, reason, metadata)


def unknown(
    cause: errors.Error, request_id: bytes, method: str, request: bytes, sent_at: float, is_idempotent: bool
) -> errors.OutcomeUnknown:
    what = f"request {request_id.hex()}" if request_id else "the request"
    kind = Unconfirmed if is_idempotent and isinstance(cause, errors.Unavailable) else errors.OutcomeUnknown
    error = kind(f"not known whether {what} took effect; ask with resolve(): {cause}", cause.reason, cause.metadata)
    error.request_id = request_id
    error.method = method
    error.request = request
    error.sent_at = sent_at
    error.__cause__ = cause
    return error

"""From a server's refusal to the error a caller sees."""

from __future__ import annotations

from paramserver.common.errors import Reason, Refusal
from paramserver.model.spec import Mode
from paramserver.worker import errors


class LeaseGone(errors.FailedPrecondition):
    """The lease that the request needs has ended, or another client has done meanwhile what it asks for. Describe the
    model, and claim the lease again if it still has to be done."""


_BY_CODE: dict[str, type[errors.ParameterServerError]] = {
    "INVALID_ARGUMENT": errors.InvalidArgument,
    "NOT_FOUND": errors.NotFound,
    "FAILED_PRECONDITION": errors.FailedPrecondition,
    "PERMISSION_DENIED": errors.FailedPrecondition,
    "UNAUTHENTICATED": errors.FailedPrecondition,
    "OUT_OF_RANGE": errors.InvalidArgument,
    "ABORTED": errors.FailedPrecondition,
    "UNAVAILABLE": errors.Unavailable,
    "RESOURCE_EXHAUSTED": errors.ResourceExhausted,
}
_TRANSIENT_CODES = frozenset({"UNAVAILABLE", "CANCELLED", "DEADLINE_EXCEEDED", "INTERNAL", "UNKNOWN", "ABORTED"})
"""Statuses that gRPC, a proxy or a dying server gives for a broken connection, if the server sent no details of its
own."""
_LATER = frozenset({Reason.DEADLINE, Reason.SUPERSEDED})
"""Not retryable in general. But every request of this client may be repeated without harm, so it is, until its budget
ends."""
_NEWER_MODES = {str(mode.value): mode.name.lower() for mode in Mode if mode.asynchronous}
_OVER = frozenset({"FAILED_PRECONDITION", "ABORTED"})
_OTHER_SERVER = "check that this is a paramserver server, and that it is not older than this client"


def transient(refusal: Refusal) -> bool:
    """Whether the same request may be sent again, now or a little later, perhaps elsewhere."""
    return refusal.retryable or refusal.reason in _LATER or refusal.code in _TRANSIENT_CODES


def to_error(refusal: Refusal) -> errors.ParameterServerError:
    """The error of paramserver.worker.errors that says what the server said."""
    match refusal.reason:
        case Reason.RANK_TAKEN:
            ends = f", lease ends in {refusal.lease_ends_ms / 1000:.1f} s" if refusal.lease_ends_ms else ""
            holder = f" by {refusal.holder}" if refusal.holder else ""
            return errors.RankTaken(
                f"rank {refusal.rank} is taken{holder}{ends}",
                refusal.hint
                or "wait until the lease expires, or use the holder's session file to regain the rank immediately",
                holder=refusal.holder,
                lease_ends_ms=refusal.lease_ends_ms,
            )
        case Reason.SPEC_MISMATCH | Reason.ALREADY_EXISTS if refusal.code == "ALREADY_EXISTS":
            return errors.SpecMismatch(
                _cause(refusal), refusal.hint or "open it with its own spec, or choose a new name"
            )
        case Reason.INVALID if refusal.field == "optimizer" and refusal.received == "none of them":
            return errors.FailedPrecondition(
                "the model needs parameter groups or tables, which a server lacks: it runs an older version",
                "upgrade all servers; until then use paramserver's optimizers without groups, max_grad_norm or tables",
            )
        case Reason.INVALID if refusal.field == "mode" and refusal.received in _NEWER_MODES:
            return errors.FailedPrecondition(
                f"the model needs {_NEWER_MODES[refusal.received]}, which a server lacks: it runs an older version",
                "upgrade all servers; until then use mode=paramserver.bsp()",
            )
        case Reason.GONE:
            return errors.Gone(_cause(refusal), refusal.hint, version=refusal.version)
        case Reason.NON_FINITE:
            return errors.NonFinite(_cause(refusal), refusal.hint)
        case Reason.STALE_LEASE | Reason.SUPERSEDED | Reason.NOT_OPEN | Reason.ALREADY_OPEN if refusal.code in _OVER:
            return LeaseGone(_cause(refusal), refusal.hint)
        case Reason.TOO_LARGE:
            error = errors.ResourceExhausted(_cause(refusal), refusal.hint)
            error.retryable = False  # sent again, the same request would be just as long
            return error
    if refusal.code == "UNIMPLEMENTED":
        return errors.ProtocolError(_cause(refusal), refusal.hint or _OTHER_SERVER)
    return _BY_CODE.get(refusal.code, errors.ProtocolError)(_cause(refusal), refusal.hint)


def _cause(refusal: Refusal) -> str:
    cause = refusal.message
    if refusal.expected and refusal.expected not in cause:
        cause += f" (expected {refusal.expected}"
        cause += f", received {refusal.received})" if refusal.received else ")"
    return cause

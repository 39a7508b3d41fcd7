"""Converts a server's error (`Refusal`) into a public exception, and decides which errors are worth a retry."""

from __future__ import annotations

from paramserver import errors
from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire import previous_release


class LeaseGone(errors.FailedPrecondition):
    """The lease for the request has expired, or another client has already done the requested work.

    The caller should fetch the model's description, and claim the lease again if the work is still needed.
    """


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
"""The status codes that gRPC, a proxy or a crashing server can return for a broken connection."""
_LATER = frozenset({Reason.DEADLINE, Reason.SUPERSEDED})
"""In general, a request that failed for one of these reasons must not be retried. This client retries it anyway until
the timeout, because all of its requests are safe to repeat.
"""
_OVER = frozenset({"FAILED_PRECONDITION", "ABORTED"})
_OTHER_SERVER = "check that this is a paramserver server, and upgrade it if it is older than 0.12.0"


def transient(refusal: Refusal) -> bool:
    """Return whether the request may be retried, possibly after a delay or at another server."""
    return refusal.retryable or refusal.reason in _LATER or refusal.code in _TRANSIENT_CODES


def to_error(refusal: Refusal) -> errors.ParameterServerError:
    """Return the exception from `paramserver.errors` that corresponds to the refusal."""
    error = _exception(refusal)
    error.reason, error.field = refusal.reason.name, refusal.field
    error.condition, error.feature = str(error.condition or refusal.condition), refusal.feature
    return error


def _older_server(cause: str, hint: str) -> errors.FailedPrecondition:
    """Return the exception for a missing feature that the client has found, because the server could not report it."""
    error = errors.FailedPrecondition(cause, hint)
    error.condition = Condition.OLDER_SERVER.value
    return error


def _exception(refusal: Refusal) -> errors.ParameterServerError:
    match refusal.reason:
        case Reason.RANK_TAKEN:
            ends = f", lease ends in {refusal.lease_ends_ms / 1000:.1f} s" if refusal.lease_ends_ms else ""
            holder = f" by {refusal.holder}" if refusal.holder else ""
            return errors.RankTaken(
                f"rank {refusal.rank} is taken{holder}{ends}",
                refusal.hint
                or "wait until the lease expires, or use the holder's session file to regain the rank immediately",
                holder=refusal.holder,
                holder_name=refusal.holder_name,
                lease_ends_ms=refusal.lease_ends_ms,
            )
        case Reason.SPEC_MISMATCH | Reason.ALREADY_EXISTS if refusal.code == "ALREADY_EXISTS":
            return errors.SpecMismatch(
                _cause(refusal), refusal.hint or "open it with its own spec, or choose a new name"
            )
        case Reason.CONFLICT if refusal.condition == Condition.TABLE_FULL:
            return errors.TableFull(_cause(refusal), refusal.hint)
        case Reason.INVALID if refusal.field == "kind" and refusal.received == str(pb.PARTIAL):
            return _older_server(
                "the push omits a tensor that shares a block with another, and a server would change that tensor: it "
                "runs an older version",
                "upgrade all servers; until then push every tensor, or use a model with parameter groups",
            )
        case Reason.INVALID if refusal.expected.endswith(previous_release.NEEDS_GROUPS):
            return _older_server(
                "a server cannot apply hyperparameters or max_grad_norm to this model: it runs an older version",
                "upgrade all servers; until then use set_learning_rate() and clip_norm=",
            )
        case Reason.GONE:
            return errors.Gone(_cause(refusal), refusal.hint, version=refusal.version)
        case Reason.NON_FINITE:
            return errors.NonFinite(_cause(refusal), refusal.hint)
        case Reason.STALE_LEASE | Reason.SUPERSEDED | Reason.NOT_OPEN | Reason.ALREADY_OPEN if refusal.code in _OVER:
            return LeaseGone(_cause(refusal), refusal.hint)
        case Reason.TOO_LARGE:
            error = errors.ResourceExhausted(_cause(refusal), refusal.hint)
            error.retryable = False  # The same request would be too large again.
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

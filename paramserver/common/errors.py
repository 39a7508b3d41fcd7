"""Defines `Refusal`, the error that reports why a server did not serve a request.

A server sends a refusal as a gRPC status plus an `ErrorDetail` message in the trailing metadata
`paramserver-error-bin`. Every failed call carries exactly one `Reason`, and the reason alone determines whether a retry
can help. This module does not import gRPC, so it represents status codes by their names.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from google.protobuf.message import DecodeError

from paramserver.common.listing import listed
from paramserver.v1 import paramserver_pb2 as pb

ERROR_METADATA_KEY = "paramserver-error-bin"
TEXT_CHARACTERS_MAX = 400
"""The length at which an error text is truncated.

A limit is needed because the text may quote a client's input, and gRPC allows only a few KiB of trailing metadata.
"""


DISK_FULL_RETRY_MS = 200
"""On a small volume, the log is often full only until a snapshot is complete. A longer delay would stall the job."""
CLOSED_CAUSE = "the cluster is closed until `paramserver backup restore` or `paramserver cluster open` opens it"
"""The message names the remedy, because older clients report no hint for a call that they retry."""


class WireError(Exception):
    """The base class of `Refusal` and of certificate errors."""


class Reason(StrEnum):
    # Routing and availability
    NOT_LEADER = "NOT_LEADER"
    NOT_READY = "NOT_READY"
    UNCONFIRMED = "UNCONFIRMED"
    BUSY = "BUSY"
    CLOSED = "CLOSED"
    # Models and their state
    NOT_FOUND = "NOT_FOUND"
    ALREADY_EXISTS = "ALREADY_EXISTS"
    SPEC_MISMATCH = "SPEC_MISMATCH"
    NOT_OPEN = "NOT_OPEN"
    ALREADY_OPEN = "ALREADY_OPEN"
    GONE = "GONE"
    # Views, ranks, leases and placement
    VIEW_CHANGED = "VIEW_CHANGED"
    RANK_TAKEN = "RANK_TAKEN"
    STALE_LEASE = "STALE_LEASE"
    STALE_EPOCH = "STALE_EPOCH"
    SUPERSEDED = "SUPERSEDED"
    # Nodes and group membership
    QUORUM = "QUORUM"
    CONFLICT = "CONFLICT"
    # Training steps
    FAR_AHEAD = "FAR_AHEAD"
    OUT_OF_ORDER = "OUT_OF_ORDER"
    NON_FINITE = "NON_FINITE"
    # Invalid input or credentials
    INVALID = "INVALID"
    CHECKSUM = "CHECKSUM"
    TOO_LARGE = "TOO_LARGE"
    WRONG_CLUSTER = "WRONG_CLUSTER"
    WRONG_SECRET = "WRONG_SECRET"
    UNTRUSTED = "UNTRUSTED"
    FORBIDDEN = "FORBIDDEN"
    UNKNOWN_SESSION = "UNKNOWN_SESSION"
    # Other failures
    DEADLINE = "DEADLINE"
    DISK_FULL = "DISK_FULL"
    DAMAGED = "DAMAGED"
    SHUTTING_DOWN = "SHUTTING_DOWN"
    INTERNAL = "INTERNAL"


CODES: dict[Reason, str] = {
    Reason.NOT_LEADER: "UNAVAILABLE",
    Reason.NOT_READY: "UNAVAILABLE",
    Reason.UNCONFIRMED: "UNAVAILABLE",
    Reason.BUSY: "RESOURCE_EXHAUSTED",
    Reason.CLOSED: "UNAVAILABLE",
    Reason.NOT_FOUND: "NOT_FOUND",
    Reason.ALREADY_EXISTS: "ALREADY_EXISTS",
    Reason.SPEC_MISMATCH: "ALREADY_EXISTS",
    Reason.NOT_OPEN: "UNAVAILABLE",
    Reason.ALREADY_OPEN: "FAILED_PRECONDITION",
    Reason.GONE: "FAILED_PRECONDITION",
    Reason.VIEW_CHANGED: "FAILED_PRECONDITION",
    Reason.RANK_TAKEN: "FAILED_PRECONDITION",
    Reason.STALE_LEASE: "FAILED_PRECONDITION",
    Reason.STALE_EPOCH: "FAILED_PRECONDITION",
    Reason.SUPERSEDED: "ABORTED",
    Reason.QUORUM: "FAILED_PRECONDITION",
    Reason.CONFLICT: "FAILED_PRECONDITION",
    Reason.FAR_AHEAD: "FAILED_PRECONDITION",
    Reason.OUT_OF_ORDER: "INVALID_ARGUMENT",
    Reason.NON_FINITE: "INVALID_ARGUMENT",
    Reason.INVALID: "INVALID_ARGUMENT",
    Reason.CHECKSUM: "INVALID_ARGUMENT",
    Reason.TOO_LARGE: "RESOURCE_EXHAUSTED",
    Reason.WRONG_CLUSTER: "FAILED_PRECONDITION",
    Reason.WRONG_SECRET: "PERMISSION_DENIED",
    Reason.UNTRUSTED: "UNAUTHENTICATED",
    Reason.FORBIDDEN: "PERMISSION_DENIED",
    Reason.UNKNOWN_SESSION: "FAILED_PRECONDITION",
    Reason.DEADLINE: "DEADLINE_EXCEEDED",
    Reason.DISK_FULL: "RESOURCE_EXHAUSTED",
    Reason.DAMAGED: "UNAVAILABLE",
    Reason.SHUTTING_DOWN: "UNAVAILABLE",
    Reason.INTERNAL: "INTERNAL",
}
"""The gRPC status code, by name, that goes with each reason."""

RETRYABLE: frozenset[Reason] = frozenset(
    {
        Reason.NOT_LEADER,
        Reason.NOT_READY,
        Reason.UNCONFIRMED,
        Reason.BUSY,
        Reason.CLOSED,
        Reason.NOT_OPEN,
        Reason.VIEW_CHANGED,
        Reason.STALE_EPOCH,
        Reason.DISK_FULL,
        Reason.DAMAGED,
        Reason.SHUTTING_DOWN,
        Reason.CHECKSUM,
    }
)
"""The reasons after which a retry may succeed, possibly at another server or with refreshed metadata.

Repeating a request is always safe. Replicas detect a duplicate gradient push when they apply it. They detect a
duplicate command by its sequence number.
"""


def shown(value: object) -> str:
    """Make untrusted text safe to display: escape unprintable characters and truncate to `TEXT_CHARACTERS_MAX`."""
    text = value if isinstance(value, str) else repr(value)
    text = "".join(c if c.isprintable() else c.encode("unicode_escape", "backslashreplace").decode() for c in text)
    return text if len(text) <= TEXT_CHARACTERS_MAX else text[: TEXT_CHARACTERS_MAX - 3] + "..."


@dataclass(frozen=True, slots=True)
class Problem:
    """One validation error in an input value."""

    field: str
    expected: str
    received: str

    def __str__(self) -> str:
        return f"{self.field}: expected {self.expected}, received {shown(self.received)}"


class Refusal(WireError):
    """The error for a request that was not served.

    `ErrorDetail` in the .proto file documents the fields. Fields that do not apply are empty or 0.
    """

    has_detail = True
    """False if the error was rebuilt from a status without `ErrorDetail`, such as one from gRPC itself."""

    def __init__(
        self,
        reason: Reason,
        message: str,
        *,
        code: str | None = None,
        condition: str = "",
        feature: str = "",
        field: str = "",
        expected: str = "",
        received: str = "",
        hint: str = "",
        leader_address: str = "",
        group: int = 0,
        term: int = 0,
        view: int = 0,
        version: int = 0,
        retry_after_ms: int = 0,
        holder: str = "",
        holder_name: str = "",
        lease_ends_ms: int = 0,
        epoch: int = 0,
        rank: int = 0,
        applied: int = 0,
    ) -> None:
        super().__init__(shown(message))
        self.reason = reason
        self.code = code or CODES[reason]
        self.condition = condition
        self.feature = feature
        self.message = shown(message)
        self.field = field
        self.expected = shown(expected)
        self.received = shown(received)
        self.hint = shown(hint)
        self.leader_address = leader_address
        self.group = group
        self.term = term
        self.view = view
        self.version = version
        self.retry_after_ms = retry_after_ms
        self.holder = shown(holder)
        self.holder_name = shown(holder_name)
        self.lease_ends_ms = lease_ends_ms
        self.epoch = epoch
        self.rank = rank
        self.applied = applied

    @property
    def retryable(self) -> bool:
        return self.reason in RETRYABLE

    def __repr__(self) -> str:
        return f"Refusal({self.reason.value}, {self.message!r})"

    def detail(self) -> bytes:
        """Return the serialized `ErrorDetail` for the trailing metadata."""
        return pb.ErrorDetail(
            reason=self.reason.value,
            condition=self.condition,
            feature=self.feature,
            field=self.field,
            expected=self.expected,
            received=self.received,
            hint=self.hint,
            leader_address=self.leader_address,
            group=self.group,
            term=self.term,
            view=self.view,
            version=self.version,
            retry_after_ms=self.retry_after_ms,
            holder=self.holder,
            holder_name=self.holder_name,
            lease_ends_ms=self.lease_ends_ms,
            epoch=self.epoch,
            rank=self.rank,
            applied=self.applied,
        ).SerializeToString()

    @classmethod
    def from_detail(cls, code: str, message: str, detail: bytes | None) -> Refusal:
        """Rebuild a refusal from a gRPC status. If `detail` is missing or unknown, infer the reason from `code`."""
        parsed = pb.ErrorDetail()
        try:
            parsed.ParseFromString(detail or b"")
            reason = Reason(parsed.reason)
        except DecodeError, ValueError:
            bare = cls(_reason_of(code, message), message, code=code)
            bare.has_detail = False
            return bare
        return cls(
            reason,
            message,
            code=code,
            condition=parsed.condition,
            feature=parsed.feature,
            field=parsed.field,
            expected=parsed.expected,
            received=parsed.received,
            hint=parsed.hint,
            leader_address=parsed.leader_address,
            group=parsed.group,
            term=parsed.term,
            view=parsed.view,
            version=parsed.version,
            retry_after_ms=parsed.retry_after_ms,
            holder=parsed.holder,
            holder_name=parsed.holder_name,
            lease_ends_ms=parsed.lease_ends_ms,
            epoch=parsed.epoch,
            rank=parsed.rank,
            applied=parsed.applied,
        )


_REASON_OF_CODE: dict[str, Reason] = {
    "UNAVAILABLE": Reason.NOT_READY,
    "RESOURCE_EXHAUSTED": Reason.BUSY,
    "NOT_FOUND": Reason.NOT_FOUND,
    "INVALID_ARGUMENT": Reason.INVALID,
    "DEADLINE_EXCEEDED": Reason.DEADLINE,
    "PERMISSION_DENIED": Reason.WRONG_SECRET,
    "UNAUTHENTICATED": Reason.UNTRUSTED,
}


def _reason_of(code: str, message: str) -> Reason:
    """Infer the reason for a status that has no `ErrorDetail`, such as a status from gRPC itself or a proxy."""
    if code == "RESOURCE_EXHAUSTED" and _TOO_LONG in message:
        return Reason.TOO_LARGE
    return _REASON_OF_CODE.get(code, Reason.INTERNAL)


_TOO_LONG = "larger than max"
"""The text in gRPC's error for a message that exceeds a size limit when sent, received or decompressed. Retrying such a
message cannot succeed.
"""


def invalid(field: str, expected: str, received: object, *, reason: Reason = Reason.INVALID, hint: str = "") -> Refusal:
    """Return a refusal that names an invalid field, the expected value and the received value.

    A field that is too large gets INVALID_ARGUMENT, because callers that branch on the status would repeat the request
    after RESOURCE_EXHAUSTED. That status remains for the cluster's capacity, which can become free.
    """
    problem = Problem(field, expected, shown(received))
    code = "INVALID_ARGUMENT" if reason is Reason.TOO_LARGE else None
    return Refusal(
        reason, str(problem), code=code, field=field, expected=expected, received=problem.received, hint=hint
    )


def refuse_problems(problems: Iterable[Problem]) -> None:
    """Raise one `Refusal` that lists the problems, if there are any. Its fields describe the first problem."""
    found = list(problems)
    if not found:
        return
    first = found[0]
    raise Refusal(
        Reason.INVALID,
        listed(found, characters=TEXT_CHARACTERS_MAX - len("; and 65536 more")),
        field=first.field,
        expected=first.expected,
        received=first.received,
    )


def disk_full(group: int) -> Refusal:
    """Return the refusal for a write to a leader whose disk is full. The write was not appended to the log."""
    return Refusal(
        Reason.DISK_FULL,
        f"the disk of group {group}'s leader is full, so it rejects writes",
        hint="free space on that node; writes then resume automatically",
        group=group,
        retry_after_ms=DISK_FULL_RETRY_MS,
    )

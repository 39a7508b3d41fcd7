"""The exceptions of the client.

Import them from `paramserver.errors`. The top-level name `paramserver.NonFinite` is not the exception below, but the
policy for gradients that contain NaN or infinity.

```text
ParameterServerError
├── InvalidArgument
│   ├── NonFinite
│   └── NormTooLarge
├── NotFound
├── SpecMismatch
├── FailedPrecondition
│   ├── RankTaken
│   ├── Gone
│   ├── LockLost
│   ├── StepPassed
│   └── TableFull
├── Unavailable
│   └── ResourceExhausted
├── DeviceFailed
│   └── DeviceOutOfMemory
├── OutcomeUnknown
├── DeadlineExceeded
├── Cancelled
├── Closed
├── Forked
├── SessionFileError
├── CheckpointError
└── ProtocolError
```

A push that raises `DeadlineExceeded` is not lost: `Model.wait()` continues its step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from paramserver.common.listing import shortened

if TYPE_CHECKING:
    from paramserver.model.spec import ModelSpec


CHARACTERS_MAX = 4000
"""The length limit of a cause or a hint. Some messages quote the caller's input, which can have any length."""


class ParameterServerError(Exception):
    """The base class of all errors of the client.

    Attributes:
        code: The name of the gRPC status code.
        cause: One line that describes what failed.
        hint: One line that describes what to do. It may be empty.
        retryable: Whether you may repeat the same call unchanged.
        reason: If a server rejected the call, the name of its reason, such as "CONFLICT". Otherwise it is empty.
        field: The field or setting that the server rejected. It may be empty.
        condition: A name that narrows the reason, such as "PINNED". It may be empty.
        feature: With the condition "OLDER_SERVER", the feature that a server lacks. It may be empty.
    """

    code = "UNKNOWN"
    retryable = False
    reason = ""
    field = ""
    condition = ""
    feature = ""

    def __init__(self, cause: str, hint: str = "") -> None:
        cause, hint = shortened(cause, CHARACTERS_MAX), shortened(hint, CHARACTERS_MAX)
        super().__init__(f"{cause}; {hint}" if hint else cause)
        self.cause = cause
        self.hint = hint


class InvalidArgument(ParameterServerError):
    """An argument is invalid, and nothing was sent. The message names the expected and the received value."""

    code = "INVALID_ARGUMENT"


class NonFinite(InvalidArgument):
    """A gradient contains NaN or infinity, and the model's policy is to reject it.

    If this rank detected the value itself, it sent no part of the step's gradient.

    Attributes:
        tensor: The name of the tensor.
        step: The step of the gradient.
    """

    def __init__(self, cause: str, hint: str = "", *, tensor: str = "", step: int = 0) -> None:
        super().__init__(cause, hint)
        self.tensor = tensor
        self.step = step


class NormTooLarge(InvalidArgument):
    """A gradient's norm exceeds `reject_norm`. No part of the gradient was sent.

    Attributes:
        norm: The norm of the gradient.
        bound: The value of `reject_norm`.
        step: The step of the gradient.
    """

    def __init__(self, cause: str, hint: str = "", *, norm: float = 0.0, bound: float = 0.0, step: int = 0) -> None:
        super().__init__(cause, hint)
        self.norm = norm
        self.bound = bound
        self.step = step


class NotFound(ParameterServerError):
    """No model has that name."""

    code = "NOT_FOUND"


class SpecMismatch(ParameterServerError):
    """A model of that name exists with a different spec. The message lists the differences.

    Attributes:
        found: The spec of the existing model.
        asked: The spec that this call requested.
    """

    code = "ALREADY_EXISTS"

    def __init__(
        self, cause: str, hint: str = "", *, found: ModelSpec | None = None, asked: ModelSpec | None = None
    ) -> None:
        super().__init__(cause, hint)
        self.found = found
        self.asked = asked


class FailedPrecondition(ParameterServerError):
    """The call is invalid in the current state."""

    code = "FAILED_PRECONDITION"


class RankTaken(FailedPrecondition):
    """Another session holds the rank.

    Attributes:
        holder: A description of that session, for messages.
        holder_name: The name of the session's client. It is empty if the name is not known.
        lease_ends_ms: Milliseconds until its lease expires, unless the session renews it.
    """

    def __init__(
        self, cause: str, hint: str = "", *, holder: str = "", lease_ends_ms: int = 0, holder_name: str = ""
    ) -> None:
        super().__init__(cause, hint)
        self.holder = holder
        self.holder_name = holder_name
        self.lease_ends_ms = lease_ends_ms


class Gone(FailedPrecondition):
    """The servers no longer keep the requested version.

    Attributes:
        version: The current version, if the server reported it.
    """

    def __init__(self, cause: str, hint: str = "", *, version: int = 0) -> None:
        super().__init__(cause, hint)
        self.version = version


class LockLost(FailedPrecondition):
    """A lock's lease expired before the lock was released. Another client may hold it with a higher fencing token."""


class StepPassed(FailedPrecondition):
    """Another worker pushed this step. The servers completed the step without this `Model` object's gradient."""


class TableFull(FailedPrecondition):
    """An embedding table has no room for the new keys of a step, so the step is not complete.

    The `Model` object is unusable afterwards. Raise the table's `max_rows`, open the model again, and continue from the
    step that `Model.step` reports. The parts of the model that already have that step do not apply it again.
    """


class Unavailable(ParameterServerError):
    """No server responds, or a Raft group has no quorum. It is safe to retry."""

    code = "UNAVAILABLE"
    retryable = True


class ResourceExhausted(Unavailable):
    """A server has reached a limit, such as disk space, memory or waiting calls."""

    code = "RESOURCE_EXHAUSTED"


class DeviceFailed(ParameterServerError):
    """A CUDA call failed or the GPU was lost. Restart the process.

    The client sends a gradient only after copying all of it to host memory, so this failure never leaves a step partly
    sent.
    """

    code = "INTERNAL"


class DeviceOutOfMemory(DeviceFailed):
    """The GPU or page-locked host memory is full. The device still works, so you can compute the step again."""

    code = "RESOURCE_EXHAUSTED"
    retryable = True


class OutcomeUnknown(ParameterServerError):
    """A step was abandoned before the servers acknowledged every block, so it may or may not have been applied.

    Open the model again, and continue from the step that `Model.step` reports.

    Attributes:
        step: The abandoned step.
        blocks: The blocks that were not acknowledged.
    """

    code = "UNKNOWN"

    def __init__(self, cause: str, hint: str = "", *, step: int = 0, blocks: tuple[int, ...] = ()) -> None:
        super().__init__(cause, hint)
        self.step = step
        self.blocks = blocks


class DeadlineExceeded(ParameterServerError):
    """The call timed out.

    Attributes:
        why: What the call was waiting for.
    """

    code = "DEADLINE_EXCEEDED"
    retryable = True

    def __init__(self, cause: str, hint: str = "", *, why: str = "") -> None:
        super().__init__(f"{cause} ({why})" if why else cause, hint)
        self.why = why


class Cancelled(ParameterServerError):
    """The client or model was closed while the call was running."""

    code = "CANCELLED"
    retryable = True


class Closed(ParameterServerError):
    """The client or model was used after `close()`."""

    code = "FAILED_PRECONDITION"


class Forked(ParameterServerError):
    """A client or model was used in a forked child process. Connect again in the child."""

    code = "FAILED_PRECONDITION"


class SessionFileError(ParameterServerError):
    """The session file is locked, readable by other users, corrupt, or belongs to another cluster."""

    code = "FAILED_PRECONDITION"


class CheckpointError(ParameterServerError):
    """A checkpoint could not be written, or a file is not a valid checkpoint of this version. Nothing was changed."""

    code = "FAILED_PRECONDITION"


class ProtocolError(ParameterServerError):
    """A server sent a response that is invalid in this version of the protocol."""

    code = "INTERNAL"


__all__ = [
    "Cancelled",
    "CheckpointError",
    "Closed",
    "DeadlineExceeded",
    "DeviceFailed",
    "DeviceOutOfMemory",
    "FailedPrecondition",
    "Forked",
    "Gone",
    "InvalidArgument",
    "LockLost",
    "NonFinite",
    "NormTooLarge",
    "NotFound",
    "OutcomeUnknown",
    "ParameterServerError",
    "ProtocolError",
    "RankTaken",
    "ResourceExhausted",
    "SessionFileError",
    "SpecMismatch",
    "StepPassed",
    "TableFull",
    "Unavailable",
]

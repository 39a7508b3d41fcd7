"""Defines the results of applying a command.

A result goes to the command's proposer, and to the group's listener on every replica. Equal logs produce equal results
on all replicas.
"""

from __future__ import annotations

from dataclasses import field
from enum import StrEnum
from typing import TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.types import Flat
from paramserver.server.shard.machine.encodings import Encodings
from paramserver.server.shard.machine.hashing import Coverage
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.block_runs import Runs


class RejectReason(StrEnum):
    """The reason why the state machine rejected a command."""

    UNKNOWN_MODEL = "UNKNOWN_MODEL"
    GENERATION = "GENERATION"
    NOT_HERE = "NOT_HERE"
    """The block belongs to another group."""
    NOT_OPEN = "NOT_OPEN"
    ALREADY_OPEN = "ALREADY_OPEN"
    EPOCH = "EPOCH"
    """The command's epoch identifies the lease of the client that writes the initial values. That lease has been
    superseded, or the shard was opened under a different lease.
    """
    NOT_COMPLETE = "NOT_COMPLETE"
    """Some block has no initial values from this epoch."""
    VIEW = "VIEW"
    CONTRIBUTORS = "CONTRIBUTORS"
    AHEAD = "AHEAD"
    """The update is for a version that the block has not reached. A correct leader never proposes this."""
    RATE_CHANGE_PENDING = "HELD"
    """The step is blocked until a learning rate change arrives. The same command is accepted afterwards.

    The value differs from the name because servers of different releases exchange it.
    """
    PASSED = "PASSED"
    """The shard has already passed the step. The result reports its highest version."""
    NOT_STAGED = "NOT_STAGED"
    """The block has no staged sum (a sum that is logged but not yet applied) for this view and step."""
    NUMBER = "NUMBER"
    """Every hold (a barrier before a learning rate change) and every pin (a version kept for a checkpoint) has a
    number. The command's number does not fit. Either the command is a rate change and no hold has that number, or the
    command is a hold or pin that a higher number has superseded.
    """
    TABLE_FULL = "TABLE_FULL"
    """The update's new keys do not fit into a table. The same update is accepted once the table has room."""
    TOO_MANY = "TOO_MANY"
    SPEC = "SPEC"
    MALFORMED = "MALFORMED"


@dataclass(frozen=True, slots=True, kw_only=True)
class Updated:
    """`block` has advanced to `version`, and `encodings` holds the weights of exactly that version."""

    model: int
    block: int
    step: int
    version: int
    view: int
    digest: bytes
    """The digest of the block's state. It may be empty unless `coverage` is STATE."""
    contributors: int
    """A bit mask of the contributing ranks."""
    crc: int
    """The CRC32C of the weights as fp32 bytes."""
    encodings: Encodings = field(compare=False, repr=False)
    norm: float = NO_NORM
    coverage: Coverage = Coverage.STATE
    """What the replicas compare at this version."""
    pushes: tuple[tuple[int, int], ...] = ()
    """For an asynchronous model, the rank and step of each push that was applied, in order. `step` and `contributors`
    describe the last one.
    """

    @property
    def weights(self) -> Flat:
        return self.encodings.weights


@dataclass(frozen=True, slots=True, kw_only=True)
class Duplicate:
    """The update's step was already applied, so the update had no effect."""

    model: int
    block: int
    step: int
    version: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Rejected:
    """An update or initial value was rejected and had no effect.

    `view` and `step` come from the command. `version` is the block's current version.
    """

    reason: RejectReason
    message: str
    model: int = 0
    block: int = 0
    step: int = 0
    view: int = 0
    version: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RejectedRows(Rejected):
    """The result with the reason TABLE_FULL. `contributors` comes from the command, and `hint` is for its workers."""

    contributors: int
    hint: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """The command was stored without an update: initial values, a staged sum, or one piece of a larger update."""

    model: int
    block: int
    epoch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusResult:
    """The result of a command that carries neither an update nor a block's initial values.

    `changed` is false if the state is unchanged, as after a repeated command. `steps` is true if only the `StepState`
    changed, in which case open sums and streams stay valid.
    """

    model: int
    ok: bool
    changed: bool = False
    reason: RejectReason | None = None
    message: str = ""
    lowest_version: int = 0
    highest_version: int = 0
    view: int = 0
    steps: bool = False
    ahead: Runs = ()
    """For a model that trains in rounds, the blocks that are above the lowest version."""


@dataclass(frozen=True, slots=True)
class BlockResults:
    """The result of a run of several blocks, of `ApplyStaged` or of a `PushBatch`, with one or more items per block."""

    results: tuple[Updated | Duplicate | Rejected | Stored, ...]


Result: TypeAlias = Updated | Duplicate | Rejected | Stored | StatusResult | BlockResults


def each(result: Result) -> tuple[Result, ...]:
    """Return a command's results as a tuple, with one item per block."""
    return result.results if isinstance(result, BlockResults) else (result,)


def encode_result(result: Result) -> bytes:
    """Serialize a result as a protobuf `ShardResult`, for the RPC `Internal.Execute`."""
    if isinstance(result, StatusResult):
        return pb.ShardResult(
            ok=result.ok,
            reason=result.reason.value if result.reason else "",
            message=result.message,
            lowest_version=result.lowest_version,
            view=result.view,
            highest_version=result.highest_version,
            ahead=[pb.Blocks(first=first, count=count) for first, count in result.ahead],
        ).SerializeToString()
    if isinstance(result, Rejected):
        return pb.ShardResult(ok=False, reason=result.reason.value, message=result.message).SerializeToString()
    return pb.ShardResult(ok=True).SerializeToString()

"""The results of apply. They go to the proposer, and to the group's listener on every replica.

Invariant: equal logs give equal results on every replica. Must not know: who reads them.
"""

from __future__ import annotations

from dataclasses import field
from enum import StrEnum
from typing import TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.codecs import Codec
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.types import Flat
from paramserver.server.shard.encodings import Encodings
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.block_runs import Runs


class RejectReason(StrEnum):
    """Why apply did not take a command."""

    UNKNOWN_MODEL = "UNKNOWN_MODEL"
    GENERATION = "GENERATION"
    NOT_HERE = "NOT_HERE"
    """A block of another group."""
    NOT_OPEN = "NOT_OPEN"
    ALREADY_OPEN = "ALREADY_OPEN"
    EPOCH = "EPOCH"
    """The epoch of an older init lease, or not the one that the shard was opened with."""
    NOT_COMPLETE = "NOT_COMPLETE"
    """Some block lacks initial values of this epoch."""
    VIEW = "VIEW"
    CONTRIBUTORS = "CONTRIBUTORS"
    AHEAD = "AHEAD"
    """An update of a version that the block has not reached. No correct leader proposes it, so this raises an alarm."""
    HELD = "HELD"
    """A hold stands at this step; the same command is accepted once it has ended."""
    PASSED = "PASSED"
    """Too late for that step. The highest version says how far the shard is."""
    NOT_STAGED = "NOT_STAGED"
    """The block has no staged sum of that view and step."""
    NUMBER = "NUMBER"
    """A change without a hold of its number, or a pin that had ended before it came."""
    TOO_MANY = "TOO_MANY"
    SPEC = "SPEC"
    MALFORMED = "MALFORMED"


@dataclass(frozen=True, slots=True, kw_only=True)
class Updated:
    """`block` is at `version` == step + 1; `forms` are exactly that version's weights."""

    model: int
    block: int
    step: int
    version: int
    view: int
    digest: bytes
    contributors: int
    """As a bit mask of ranks."""
    encodings: Encodings = field(compare=False, repr=False)
    norm: float = NO_NORM

    @property
    def weights(self) -> Flat:
        return self.encodings.weights

    @property
    def crc(self) -> int:
        """Of the fp32 bytes of `weights`."""
        return self.encodings.make(Codec.FP32).crc


@dataclass(frozen=True, slots=True, kw_only=True)
class Duplicate:
    """An update of a step that was applied before. It has no effect."""

    model: int
    block: int
    step: int
    version: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Rejected:
    """A refused update or initial value. It has no effect. `view` and `step`: of the command. `version`: of the
    block."""

    reason: RejectReason
    message: str
    model: int = 0
    block: int = 0
    step: int = 0
    view: int = 0
    version: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """Initial values were taken, a sum was staged, or a piece of an update was kept until the others arrive."""

    model: int
    block: int
    epoch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusResult:
    """The result of all other commands. `changed`: the state changed; a repetition is ok and changes nothing. `steps`:
    only the part bound to steps changed (`step_state.py`), so sums and streams go on."""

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
    """Of a model in rounds: blocks that are not at the lowest version."""


@dataclass(frozen=True, slots=True)
class BlockResults:
    """The result of `ApplyStaged`: one for each of its blocks."""

    results: tuple[Updated | Duplicate | Rejected | Stored, ...]


Result: TypeAlias = Updated | Duplicate | Rejected | Stored | StatusResult | BlockResults


def each(result: Result) -> tuple[Result, ...]:
    """The results of a command, block by block."""
    return result.results if isinstance(result, BlockResults) else (result,)


def encode_result(result: Result) -> bytes:
    """As a `ShardResult`, for `Internal.Execute`."""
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

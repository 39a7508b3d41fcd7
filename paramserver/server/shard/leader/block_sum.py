"""Defines the leader's records of a synchronous step: one per block, and one per run of complete sums."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.norms import NO_NORM
from paramserver.server.shard.leader.run_sum import Sum
from paramserver.server.shard.leader.streams import RankStream, Request
from paramserver.server.shard.leader.summed import SumCommand, Summed


@dataclass(slots=True, eq=False)
class CompleteRun:
    """Consecutive complete sums on their way through the log. They share one command, or the pieces of their rows."""

    indexes: range
    step: int
    view: int
    clips: bool
    holders: int
    """A bit mask of the ranks that asked to delay the update of any of these blocks (S15 held-sums)."""
    open_blocks: int
    """The number of blocks that are neither applied nor dropped. At 0, results from the log are ignored."""
    held: Summed | None = None
    """The sums, while they wait for the ranks in `holders` to release them."""
    commands: Sequence[SumCommand] = ()
    """The commands are kept in case they must be proposed again."""
    staged: bool = False
    """True if the command only stores the sums. `ReleasedSums` applies them later with `norm` (S19 staged-sums)."""
    norm: float = NO_NORM
    logged: bool = False
    """True if the log has accepted the commands."""


@dataclass(slots=True, eq=False)
class BlockSum:
    """The progress of one block's sum, from the first contribution until the leader responds."""

    index: int
    step: int
    sum: Sum
    plan: bytes
    contributors: int = 0
    checksums: set[int] = field(default_factory=set)
    holders: int = 0
    """A bit mask of the ranks that asked to delay the update until they release it."""
    run: CompleteRun | None = None
    """Set once the sum is complete. The block then counts as proposed, even while it is held, so that the leader can
    continue with the sums of later blocks.
    """
    carried: bool = False
    """True if the sum was started before the last change of workers (view)."""
    reserved_bytes: int = 0
    """The bytes that the contributions have reserved in the node's `SumWindow`."""
    waiting: dict[RankStream, Request] = field(default_factory=dict)
    """The streams that wait for a response."""

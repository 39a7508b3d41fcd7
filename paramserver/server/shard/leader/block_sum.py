"""Defines the leader's record of the gradients for one block in one step."""

from __future__ import annotations

from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.norms import NO_NORM
from paramserver.server.shard.leader.open_sum import HeaderlessSum, SumCommand
from paramserver.server.shard.leader.streams import RankStream
from paramserver.server.shard.leader.sum_kinds import Sum


@dataclass(slots=True, eq=False)
class BlockSum:
    """The progress of one block's sum, from the first contribution until the leader responds.

    `alive` becomes false when the sum is applied or dropped. Later results from the sum thread or the log are then
    ignored.
    """

    index: int
    block: int
    step: int
    view: int
    sum: Sum
    plan: bytes = b""
    clips: bool = False
    contributors: int = 0
    checksums: set[int] = field(default_factory=set)
    holders: int = 0
    """A bit mask of the ranks that asked to delay the update until they release it (S15 held-sums)."""
    summed: HeaderlessSum | None = None
    """The complete sum, while it waits for the ranks in `holders` to release it. A waiting sum counts as proposed, so
    that the leader can continue with the sums of later blocks.
    """
    proposed: bool = False
    alive: bool = True
    carried: bool = False
    """True if the sum was started before the last change of workers (view)."""
    complete: SumCommand | None = None
    """The command, once every rank has contributed. It is kept in case it must be proposed again."""
    staged: bool = False
    """True if `complete` only stores the sum. `ReleasedSums` applies it later with `norm` (S19 staged-sums)."""
    norm: float = NO_NORM
    logged: bool = False
    """True if the log has accepted `complete`."""
    reserved_bytes: int = 0
    """The bytes that the contributions have reserved in the node's `SumWindow`."""
    waiting: dict[RankStream, bool] = field(default_factory=dict)
    """The streams that wait for a response, each with whether it wants the weights."""

"""What a leader knows about the contributions to one block in one step."""

from __future__ import annotations

from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.norms import NO_NORM
from paramserver.server.shard.kinds import Sum
from paramserver.server.shard.open_sum import HeaderlessSum, SumCommand
from paramserver.server.shard.streams import RankStream


@dataclass(slots=True, eq=False)
class BlockSum:
    """Contributions to one (block, step). `alive` turns false when the round is answered or dropped; later results from
    the sum thread or the log are ignored."""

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
    """The ranks that must release the sum before it is proposed, as a bit mask (S15 held-sums)."""
    summed: HeaderlessSum | None = None
    """The complete sum, while it waits for them. It counts as proposed, so the window moves past it."""
    proposed: bool = False
    alive: bool = True
    carried: bool = False
    """It was begun in an earlier view."""
    complete: SumCommand | None = None
    """The command, once every rank has contributed. Apply refuses it during a hold; afterwards it is proposed again."""
    staged: bool = False
    """`complete` only stages the sum. `ReleasedSums` applies it after the release, with `norm` (S19 staged-sums)."""
    norm: float = NO_NORM
    logged: bool = False
    """The log has accepted `complete`."""
    held_bytes: int = 0
    """What its contributions take of the node's `SumWindow`."""
    waiting: dict[RankStream, bool] = field(default_factory=dict)
    """Streams to answer, each with whether it wants the weights."""

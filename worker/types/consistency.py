"""The consistency levels, which set how recent the weights must be when a pull names no exact version.

model.pull(consistency=paramserver.ALLOW_STALE)
model.pull(consistency=paramserver.bounded(250))
"""

from __future__ import annotations

from dataclasses import dataclass

from paramserver.errors import InvalidArgument

BOUNDED_MS_MAX = 86_400_000
"""One day. A caller that accepts any committed state should pass `min_version=0` instead of a longer limit."""
UNKNOWN_AGE_MS = 2**53 - 1
"""The `age_ms` of an unconfirmed result whose age neither the replica nor the handle knows."""


@dataclass(frozen=True, slots=True)
class Consistency:
    """A consistency level for reads. Use `LINEARIZABLE`, `bounded` or `ALLOW_STALE` instead of this class.

    Attributes:
        linearizable: Whether the read must include every update that was acknowledged before the call.
        bounded_ms: The maximum age of the result in milliseconds, or 0 for no limit.
    """

    linearizable: bool = False
    bounded_ms: int = 0
    optional: bool = False
    """Whether to accept any committed state if no replica can confirm that it is up to date."""


ANY = Consistency()
LINEARIZABLE = Consistency(linearizable=True)
"""A consistency level at which each block includes every update that was acknowledged before the call.

It costs one round of heartbeats and needs a quorum. A handle without a rank has this guarantee by default.
"""
ALLOW_STALE = Consistency(linearizable=True, optional=True)
"""A consistency level that accepts old data, so that reads continue without a majority of the servers.

The read is linearizable if a replica can confirm that it is current. Otherwise, it returns the state of the most
advanced replica that is reachable, and the result's `confirmed` is False. A handle never returns an older state than it
has returned before.
"""
STALE_ADVICE = (
    "to accept old data without a majority, pass consistency=paramserver.ALLOW_STALE to Client.model, pull or lookup"
)
"""Part of the hint of a default read that has timed out (R7 newest-reads)."""


def bounded(age_ms: int) -> Consistency:
    """Return a consistency level with bounded staleness, for `Model.pull`.

    Each block includes every update that was acknowledged `age_ms` milliseconds before the call, or earlier. Any
    replica can serve the read, usually immediately. Without a quorum, a replica still responds until its state is older
    than `age_ms`. `Tensors.age_ms` reports the actual age.

    Args:
        age_ms: An integer from 1 to 86,400,000 (one day).

    Raises:
        InvalidArgument: `age_ms` is not such an integer.
    """
    if isinstance(age_ms, bool) or not isinstance(age_ms, int) or not 0 < age_ms <= BOUNDED_MS_MAX:
        raise InvalidArgument(f"bounded: age_ms {age_ms!r}", f"expected a whole number from 1 to {BOUNDED_MS_MAX}")
    return Consistency(bounded_ms=age_ms)


def check_consistency(consistency: object) -> None:
    """Raise InvalidArgument unless the argument is a consistency level."""
    if not isinstance(consistency, Consistency):
        raise InvalidArgument(f"consistency {consistency!r}", "expected LINEARIZABLE, bounded(age_ms) or ALLOW_STALE")

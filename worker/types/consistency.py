"""How new the weights of a pull must be, where no exact version is asked for.

    model.pull(consistency=paramserver.LINEARIZABLE)
    model.pull(consistency=paramserver.bounded(250))

Must not know: how servers find out.
"""

from __future__ import annotations

from dataclasses import dataclass

from paramserver.worker.errors import InvalidArgument

BOUNDED_MS_MAX = 86_400_000
"""A day. A longer bound is a mistake: with `min_version=0` any committed state will do."""


@dataclass(frozen=True, slots=True)
class Consistency:
    """Made by `LINEARIZABLE` and `bounded`. With 0 no bound on age; `linearizable` needs none."""

    linearizable: bool = False
    bounded_ms: int = 0
    optional: bool = False
    """If no replica can confirm its state, any committed state is accepted."""


ANY = Consistency()
LINEARIZABLE = Consistency(linearizable=True)
"""A consistency level at which each block includes every update that was acknowledged before the call.

It costs one round of heartbeats and needs a quorum.
"""
NEWEST = Consistency(linearizable=True, optional=True)
"""The default for a handle without a rank (R7 newest-reads)."""


def bounded(age_ms: int) -> Consistency:
    """Return a consistency level with bounded staleness, for `Model.pull`.

    Each block includes every update that was acknowledged `age_ms` milliseconds before the call, or earlier. Any
    replica usually responds immediately, even without a quorum until the limit has passed. `Tensors.age_ms` reports the
    actual age.

    Args:
        age_ms: An integer from 1 to 86,400,000 (one day).

    Raises:
        InvalidArgument: `age_ms` is not such an integer.
    """
    if isinstance(age_ms, bool) or not isinstance(age_ms, int) or not 0 < age_ms <= BOUNDED_MS_MAX:
        raise InvalidArgument(f"bounded: age_ms {age_ms!r}", f"expected a whole number from 1 to {BOUNDED_MS_MAX}")
    return Consistency(bounded_ms=age_ms)

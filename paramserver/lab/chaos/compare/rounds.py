"""Orders the runs of a comparison. In each round, every setting runs once with the same faults (F8 fair-rounds)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from paramserver.lab.chaos.run import ChaosOptions

NO_SYNC = "replicated"
"""The durability with which a server acknowledges an update without waiting for its disk."""
UNREPLICATED_S = 2.0
"""The least time for which an unreplicated run measures the steps."""


def alternating[T](settings: Sequence[T], rounds: int) -> Iterator[tuple[int, T]]:
    """Yield (round, setting). Every other round is reversed, so that a drift of the machine favors no setting."""
    for number in range(rounds):
        yield from ((number, one) for one in (reversed(settings) if number % 2 else settings))


def unreplicated(options: ChaosOptions) -> ChaosOptions:
    """Return the options of a run of the same workloads without faults, on one server that does not sync its log."""
    baseline_s = max(options.plan.baseline_s, UNREPLICATED_S)
    plan = replace(options.plan, nodes=1, replicas=1, faults=(), baseline_s=baseline_s)
    return replace(
        options,
        plan=plan,
        replay=options.command,
        server_flags=("--durability", NO_SYNC),
        durability=NO_SYNC,
        hosts=None,
        skipped=None,
        strict=False,
    )

"""One replica's memory is corrupted during simulated training (D1 compared-digests).

The cluster must raise an alarm and rebuild the replica, so that all replicas end bit-identical to the reference run.
`paramserver.lab.simulation` also checks that a distrusted replica never serves a pull or becomes leader.
"""

from collections import Counter

import pytest

from paramserver.consensus.simulation.faults import Fault, FaultKind
from paramserver.lab.simulation import run_seed
from paramserver.lab.simulation.memory import MemoryFlip


def flips(*, leads: bool) -> tuple[MemoryFlip, ...]:
    return tuple(
        MemoryFlip(at_ms=at_ms, group=1 + number % 2, leads=leads) for number, at_ms in enumerate(range(900, 4500, 400))
    )


def run_with_flips(seeds: range, plan: tuple[Fault, ...] = (), *, leads: bool) -> Counter[str]:
    """Run the seeds with memory flips, check that replicas were rebuilt, and return the event counts."""
    counts: Counter[str] = Counter()
    for seed in seeds:
        report = run_seed(seed, plan=plan, nodes=3, flips=flips(leads=leads))
        report.raise_if_failed()
        counts.update(report.counts)
        counts.update(report.faults)
    assert counts["memory flip"] >= len(seeds)
    # A lagging follower may receive a snapshot before its corruption is detected.
    assert counts["memory flip"] * 0.6 < counts["replicas rebuilt"] <= counts["memory flip"]
    assert counts["alarms"] >= counts["replicas rebuilt"]
    return counts


@pytest.mark.timeout(120)
def test_corrupt_follower_is_rebuilt_and_weights_are_bit_identical() -> None:
    run_with_flips(range(6), leads=False)


@pytest.mark.timeout(120)
def test_corrupt_leader_transfers_leadership_and_is_rebuilt() -> None:
    counts = run_with_flips(range(6), leads=True)
    assert counts["rank: wrong values"] > 0, "a corrupt leader serves wrong values until it is detected"


@pytest.mark.timeout(120)
def test_corrupt_replica_is_rebuilt_despite_connection_resets() -> None:
    """A connection is reset every 150 ms, which can lose digests and verdicts. Corrupt replicas are still rebuilt."""
    pairs = ((1, 2), (2, 1), (2, 3), (3, 2), (1, 3), (3, 1))
    plan = tuple(
        Fault(at_ms=at_ms, kind=FaultKind.RESET, links=(pairs[at_ms // 150 % 6],), for_ms=50)
        for at_ms in range(900, 4500, 150)
    )
    run_with_flips(range(20, 23), plan, leads=False)
    run_with_flips(range(20, 22), plan, leads=True)

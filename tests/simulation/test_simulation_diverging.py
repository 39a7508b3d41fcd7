"""One replica's memory is corrupted during simulated training (D1 compared-digests).

The cluster must raise an alarm and rebuild the replica, so that all replicas end bit-identical to the reference run.
`paramserver.lab.simulation` also checks that a distrusted replica never serves a pull or becomes leader.
"""

from functools import partial

import pytest

from paramserver.consensus.simulation.faults import Fault, FaultKind
from tests.simulation.memory_flips import run_flips_seed
from tests.simulation.seeds import run_until


def run_with_flips(*cases: str, leads: bool, plan: tuple[Fault, ...] = ()) -> None:
    """Run seeds with memory flips until two of them have rebuilt a replica."""
    run = partial(run_flips_seed, leads=leads, plan=plan)
    counts = run_until(run, ("memory flip", "replicas rebuilt"), *cases, times=2, seeds=range(20))
    # A lagging follower may receive a snapshot before its corruption is detected.
    assert counts["replicas rebuilt"] <= counts["memory flip"]
    assert counts["alarms"] >= counts["replicas rebuilt"]


def test_corrupt_follower_is_rebuilt_and_weights_are_bit_identical() -> None:
    run_with_flips(leads=False)


def test_corrupt_leader_transfers_leadership_and_is_rebuilt() -> None:
    """A corrupt leader serves wrong values until it is detected."""
    run_with_flips("rank: wrong values", leads=True)


@pytest.mark.rotating(1)
@pytest.mark.parametrize("leads", [False, True])
def test_corrupt_replica_is_rebuilt_despite_connection_resets(leads: bool) -> None:
    """A connection is reset every 150 ms, which can lose digests and verdicts. Corrupt replicas are still rebuilt."""
    pairs = ((1, 2), (2, 1), (2, 3), (3, 2), (1, 3), (3, 1))
    plan = tuple(
        Fault(at_ms=at_ms, kind=FaultKind.RESET, links=(pairs[at_ms // 150 % 6],), for_ms=50)
        for at_ms in range(900, 4500, 150)
    )
    run_with_flips(leads=leads, plan=plan)

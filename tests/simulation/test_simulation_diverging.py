"""A wrong value in the memory of one replica, while ranks train (D1 compared-digests, Fault: a replica that diverges).

It is noticed, there is an alarm, the replica neither leads nor serves, and is rebuilt; in the end all replicas have
the bits of the reference run. That a replica which is not to be trusted serves nothing is checked at every pull, and
that it does not begin to lead, at every announcement (`paramserver.lab.simulation`).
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


def ran(seeds: range, plan: tuple[Fault, ...] = (), *, leads: bool) -> Counter[str]:
    counts: Counter[str] = Counter()
    for seed in seeds:
        report = run_seed(seed, plan=plan, nodes=3, flips=flips(leads=leads))
        report.raise_if_failed()
        counts.update(report.counts)
        counts.update(report.faults)
    assert counts["memory flip"] >= len(seeds)
    # A follower that is behind may be sent a snapshot before anybody noticed.
    assert counts["memory flip"] * 0.6 < counts["replicas rebuilt"] <= counts["memory flip"]
    assert counts["alarms"] >= counts["replicas rebuilt"]
    return counts


@pytest.mark.timeout(120)
def test_a_wrong_follower_is_rebuilt_and_training_has_the_same_bits() -> None:
    ran(range(6), leads=False)


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_a_wrong_leader_hands_over_and_is_rebuilt() -> None:
    counts = ran(range(6), leads=True)
    assert counts["rank: wrong values"] > 0, "until it is noticed wrong values are served: the alarm names them"


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_connections_that_break_meanwhile_lose_notes_and_verdicts_and_nothing_else() -> None:
    pairs = ((1, 2), (2, 1), (2, 3), (3, 2), (1, 3), (3, 1))
    plan = tuple(
        Fault(at_ms=at_ms, kind=FaultKind.RESET, links=(pairs[at_ms // 150 % 6],), for_ms=50)
        for at_ms in range(900, 4500, 150)
    )
    ran(range(20, 23), plan, leads=False)
    ran(range(20, 22), plan, leads=True)

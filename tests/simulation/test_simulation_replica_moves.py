"""The complete simulated system during replica moves, drains, node replacements and leadership transfers.

Despite crashes and partitions, every update must apply exactly once, and every replica must be bit-identical to the
reference run.
"""

from collections import Counter

import pytest

from tests.simulation.system_seeds import run_reshaped_seed

SEEDS = 8
SEEDS_MAX = 60
"""Extra seeds run until each kind of request has been granted. About one seed in eight transfers leadership."""


@pytest.mark.parametrize("seed", range(2))
def test_first_seeds_pass(seed: int) -> None:
    run_reshaped_seed(seed).raise_if_failed()


@pytest.mark.long
def test_moved_replicas_match_reference_run() -> None:
    """At least eight seeds pass. Together they include a move, a drain and a leadership transfer."""
    counts: Counter[str] = Counter()
    missing = {"wish to move granted", "wish to drain granted", "wish to transfer granted"}
    for seed in range(SEEDS_MAX):
        report = run_reshaped_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
        missing -= {what for what, count in counts.items() if count}
        if seed + 1 >= SEEDS and not missing:
            break
    assert not missing


REGRESSION_SEEDS = {
    207: "a move off a replaced node was cancelled and never retried, so the node was not removed",
    200463: "a node with a corrupt disk rejected new replicas, and the move was never cancelled",
    552191: "the deletion of a never-created replica reached a node that held a newer replica of the group",
    301535: "a move was recorded after its request had timed out",
}
"""The bug that each seed once exposed. A change to the random draws or delays can move it to another seed."""


@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_regression_seed_passes(seed: int) -> None:
    run_reshaped_seed(seed).raise_if_failed()


def test_the_same_seed_gives_the_same_run() -> None:
    assert run_reshaped_seed(0).trace_hash == run_reshaped_seed(0).trace_hash

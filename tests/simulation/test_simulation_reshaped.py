"""The whole system while replicas move (fault: membership changes with a crash at each stage, a shard that moves):
every update exactly once and on every replica the reference run's bits, through moves, drains, replacements and
hand-overs, crashes and cuts."""

from collections import Counter

import pytest

from paramserver.lab.simulation.system import run_reshaped_seed

SEEDS = 8
MOST_SEEDS = 60
"""Where the first seeds draw no wish of some kind that is granted, the next ones do: about one in eight hands over."""


@pytest.mark.parametrize("seed", range(2))
def test_the_first_seeds_break_nothing(seed: int) -> None:
    run_reshaped_seed(seed).raise_if_failed()


@pytest.mark.long
def test_replicas_that_move_end_with_the_bits_of_the_reference_run() -> None:
    counts: Counter[str] = Counter()
    missing = {"wish to move granted", "wish to drain granted", "wish to transfer granted"}
    for seed in range(MOST_SEEDS):
        report = run_reshaped_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
        missing -= {what for what, count in counts.items() if count}
        if seed + 1 >= SEEDS and not missing:
            break
    assert not missing


FOUND = {
    207: "a move of a node that is replaced is cancelled: it keeps that replica and is not removed, nobody asked again",
    200463: "a node whose disk was damaged refuses replicas that it is to get, and nobody cancels",
    552191: "a replica that was never made is to be deleted where the next move has put another of its group",
    301535: "a move is recorded after its asker gave up waiting",
}
"""What seeds met when they were noted; a change of what is drawn, or of any delay, moves it to others."""


@pytest.mark.parametrize("seed", FOUND)
def test_what_was_found_stays_away_while_replicas_move(seed: int) -> None:
    run_reshaped_seed(seed).raise_if_failed()


def test_the_same_seed_gives_the_same_run() -> None:
    assert run_reshaped_seed(0).trace_hash == run_reshaped_seed(0).trace_hash

"""The simulator has teeth: known bugs, put back, fail a small slice of seeds.

The tests that each mutation names are closer to the bug; here it only has to be found by chance, as an unknown one
would be.
"""

from collections.abc import Callable

import pytest

from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.run import run_seed
from paramserver.lab.simulation import run_seed as train_seed
from tests.mutations import catalogue

SEEDS = 36


def finds(run: Callable[[int], Report], first: int = 0) -> bool:
    """`first`: a seed that found it once, so that others need not be run; if it does not any more, another one does."""
    return any(not run((first + seed) % SEEDS).ok for seed in range(SEEDS))


@pytest.mark.parametrize(
    ("name", "first"),
    [
        ("ack_before_flush", 0),
        ("truncate_on_append", 0),
        ("hard_state_not_durable", 0),
        ("snapshot_index_apart", 20),
        ("vote_lost_with_segment", 0),
        ("read_before_own_commit", 0),
    ],
)
def test_ledgers_find(name: str, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    catalogue.find(name).install(monkeypatch)
    assert finds(run_seed, first)


@pytest.mark.parametrize(("name", "first"), [("weights_in_place", 1), ("judge_before_no_op", 15)])
def test_training_finds(name: str, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    catalogue.find(name).install(monkeypatch)
    assert finds(train_seed, first)

"""The simulator detects reintroduced bugs within a small range of seeds.

Each mutation also has targeted tests. Here, random faults must expose it, as they would an unknown bug.
"""

from collections.abc import Callable

import pytest

from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.run import run_seed
from paramserver.lab.simulation import run_seed as train_seed
from tests.mutations import catalogue

SEEDS = 36


def any_seed_fails(run: Callable[[int], Report], first: int = 0) -> bool:
    """Return whether any seed fails. To save time, start at `first`, a seed that has exposed the bug before."""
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
def test_ledger_simulation_detects_mutation(name: str, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    catalogue.find(name).install(monkeypatch)
    assert any_seed_fails(run_seed, first)


@pytest.mark.parametrize(("name", "first"), [("weights_in_place", 1), ("judge_before_no_op", 14)])
def test_training_simulation_detects_mutation(name: str, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    catalogue.find(name).install(monkeypatch)
    assert any_seed_fails(train_seed, first)

"""The simulator detects reintroduced bugs within a small range of seeds.

Each mutation also has targeted tests. Here, random faults must expose it, as they would an unknown bug.
"""

from collections.abc import Callable

import pytest

from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.run import run_seed
from paramserver.lab.simulation import run_seed as train_seed
from tests.mutations import catalogue
from tests.simulation.seeds import find_failure

pytestmark = pytest.mark.timeout(600)


def detect(name: str, run: Callable[[int], Report], first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Search for a seed that fails. To save time, start at `first`, a seed that has exposed the bug before."""
    catalogue.find(name).install(monkeypatch)
    find_failure(run, seeds=range(first, first + 300))


@pytest.mark.rotating(2)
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
    detect(name, run_seed, first, monkeypatch)


@pytest.mark.rotating(1)
@pytest.mark.parametrize(("name", "first"), [("weights_in_place", 1), ("judge_before_no_op", 14)])
def test_training_simulation_detects_mutation(name: str, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    detect(name, train_seed, first, monkeypatch)

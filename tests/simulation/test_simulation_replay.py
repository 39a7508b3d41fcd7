"""The simulator is deterministic: the same seed gives the same trace in any process."""

import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.consensus.core.replica.core import ReplicaCore
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.run import run_seed
from paramserver.lab.simulation import campaign
from paramserver.lab.simulation import run_seed as train_seed
from tests.sampling import rotating
from tests.simulation.seeds import find_failure
from tests.simulation.system_seeds import run_system_seed

ROOT = Path(__file__).resolve().parents[2]
CODE = """
from paramserver.consensus.simulation.run import run_seed
from paramserver.lab.simulation import run_seed as train_seed
from tests.simulation.system_seeds import run_system_seed

print(run_seed(3).trace_hash, run_seed(5).trace_hash, train_seed(7).trace_hash, run_system_seed(3).trace_hash)
"""


def test_a_seed_replays_exactly() -> None:
    assert run_seed(3) == run_seed(3)
    assert run_seed(3).trace_hash != run_seed(4).trace_hash


@pytest.mark.parametrize("seed", rotating(range(12), 1))
def test_skipping_the_work_after_calm_ticks_changes_no_trace(seed, monkeypatch) -> None:
    skipping = run_seed(seed).trace_hash
    monkeypatch.setattr(ReplicaCore, "calm", lambda core: False)
    assert run_seed(seed).trace_hash == skipping


def test_trace_does_not_depend_on_python_hash_seed() -> None:
    """A subprocess with another PYTHONHASHSEED produces the same trace hashes as this process."""
    environment = {**os.environ, "PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"}
    there = subprocess.check_output([sys.executable, "-c", CODE], cwd=ROOT, env=environment, text=True)
    here = [run_seed(3), run_seed(5), train_seed(7), run_system_seed(3)]
    assert there.split() == [report.trace_hash for report in here]


def test_a_failure_shows_seed_faults_and_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Terms and votes are not persisted, so a seed fails. Its report contains the seed, fault plan and trace."""
    monkeypatch.setattr(Durability, "issue_hard_state", lambda self, number, *, commit_hint: None)
    monkeypatch.setattr(Durability, "hard_state_due", lambda self: False)
    failed = find_failure(run_seed, "Violated: group")
    text = failed.text()
    assert f"seed {failed.seed}: Violated: group" in text
    assert failed.plan
    assert all(fault in text for fault in failed.plan)
    assert "AppendRequest t" in text
    assert "starts life " in text
    with pytest.raises(Violated, match=failed.trace_hash):
        failed.raise_if_failed()


def test_running_a_seed_leaves_the_log_levels_alone() -> None:
    """A run restores the logger's level. Otherwise, later tests in the same process would capture no log records."""
    logger = logging.getLogger("consensus")
    before = logger.level
    campaign.run_one(0)
    assert logger.level == before

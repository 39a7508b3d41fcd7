"""Runs the script of docs/tutorial-run.md with fewer steps, once with the tutorial's kill and once without."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.adapters.forked.python import python
from tests.adapters.torch.tutorial_jobs import RESULTS, script, train

PAGE = "docs/tutorial-run.md"
WAIT_FOR_KILL = """
    if step == 10 and not pathlib.Path("killed-20").exists():
        run.flush()  # So few steps might otherwise end before the first copy.
    if step == 20 and dist.get_rank() == 1 and not pathlib.Path("killed-20").exists():
        print("waiting at", step)
        time.sleep(400)
"""


@pytest.mark.timeout(400)
@pytest.mark.rotating(1, among="tutorials")
def test_the_kill_of_the_tutorial_does_not_change_the_result(tmp_path: Path) -> None:
    """A worker is killed at step 20. The job resumes, and its losses and checksums equal those of a fault-free run."""
    (tmp_path / "train.py").write_text(script(PAGE, WAIT_FOR_KILL))
    disturbed, undisturbed = train(PAGE, tmp_path, "with-crash"), train(PAGE, tmp_path, "no-crash", python())
    assert "rank 1 was killed by SIGKILL" in disturbed
    assert 10 < int(re.findall(r"resumes at step (\d+)", disturbed)[0]) <= 20
    assert "SIGKILL" not in undisturbed

    results = set(RESULTS.findall(undisturbed))
    assert set(RESULTS.findall(disturbed)) == results
    assert len(results) == 2 * (30 + 1)
    assert len(set(re.findall(r"checksum (\S+)", undisturbed))) == 1
    losses = [float(loss) for loss in re.findall(r"\[0\] step \d+, loss (\S+)", undisturbed)]
    assert losses[-1] < losses[0]

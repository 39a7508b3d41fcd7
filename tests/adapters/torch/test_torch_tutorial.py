"""Runs the script of docs/tutorial.md with fewer steps, once with the tutorial's kills and once without."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.adapters.forked.python import python
from tests.adapters.torch.tutorial_jobs import RESULTS, script, train

PAGE = "docs/tutorial.md"
WAIT_FOR_KILL = """
    if step in (10, 20) and optimizer.model.rank == 1 and not pathlib.Path(f"killed-{step}").exists():
        print("waiting at", step)
    while step in (10, 20) and not pathlib.Path(f"killed-{step}").exists():
        time.sleep(0.01)
"""


@pytest.mark.timeout(400)
@pytest.mark.rotating(1, among="tutorials")
def test_the_kills_of_the_tutorial_do_not_change_the_result(tmp_path: Path) -> None:
    """A server is killed at step 10 and a worker at step 20. The printed losses and digests equal a fault-free run."""
    (tmp_path / "train.py").write_text(script(PAGE, WAIT_FOR_KILL))
    disturbed, undisturbed = train(PAGE, tmp_path, "with-crashes"), train(PAGE, tmp_path, "no-crashes", python())
    assert "server 1 was killed by SIGKILL" in disturbed
    assert "rank 1 was killed by SIGKILL" in disturbed
    assert "was killed" not in undisturbed

    assert set(RESULTS.findall(disturbed)) == set(RESULTS.findall(undisturbed))
    first, second = re.findall(r"digest (\w+)", undisturbed)
    assert first == second
    losses = [[float(loss) for loss in re.findall(rf"\[{rank}\] step \d+, loss (\S+)", undisturbed)] for rank in (0, 1)]
    assert losses[0] != losses[1], "the ranks must draw different batches"
    assert all(len(some) == 30 and some[-1] < some[0] for some in losses)

"""Runs the script of docs/tutorial.md with fewer steps, once with the tutorial's kills and once without."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
WAIT_FOR_KILL = """
    if step in (10, 20) and optimizer.model.rank == 1 and not pathlib.Path(f"killed-{step}").exists():
        print("waiting at", step)
    while step in (10, 20) and not pathlib.Path(f"killed-{step}").exists():
        time.sleep(0.01)
    optimizer.step()
"""


def script() -> str:
    text: str
    (text,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs/tutorial.md").read_text(), re.DOTALL)
    changes = {"= 3000,": "= 30,", "step % 100 == 0": "True", "\n    optimizer.step()\n": WAIT_FOR_KILL}
    for shown, changed in changes.items():
        assert text.count(shown) == 1
        text = text.replace(shown, changed)
    return f"import pathlib, time\n{text}"


def train(directory: Path, state: str) -> str:
    """Run the job and return its output. Kills a server if the script waits at step 10, and a worker at step 20."""
    command = [sys.executable, "-m", "paramserver", "launch", "--local-servers", state, "-n", "2"]
    victims = {"10": r"server 1 at \S+ process (\d+)", "20": r"2 workers, processes \d+, (\d+)"}
    output = ""
    with subprocess.Popen(
        [*command, "--", sys.executable, "train.py"],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PARAMSERVER_SEGMENT_BYTES": str(8 << 20)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as job:
        try:
            assert job.stdout is not None
            for line in job.stdout:
                output += line
                if waiting := re.search(r"waiting at (\d+)", line):
                    os.kill(int(re.findall(victims[waiting[1]], output)[0]), signal.SIGKILL)
                    (directory / f"killed-{waiting[1]}").touch()
            assert job.wait() == 0, output
        finally:
            job.kill()
    return output


@pytest.mark.timeout(400)
def test_the_kills_of_the_tutorial_do_not_change_the_result(tmp_path: Path) -> None:
    """A server is killed at step 10 and a worker at step 20. The printed losses and digests equal a fault-free run."""
    (tmp_path / "train.py").write_text(script())
    disturbed, undisturbed = train(tmp_path, "with-crashes"), train(tmp_path, "no-crashes")
    assert "server 1 was killed by SIGKILL" in disturbed
    assert "rank 1 was killed by SIGKILL" in disturbed
    assert "was killed" not in undisturbed

    results = re.compile(r"^\[\d\] (?:step|digest) .*$", re.MULTILINE)
    assert set(results.findall(disturbed)) == set(results.findall(undisturbed))
    first, second = re.findall(r"digest (\w+)", undisturbed)
    assert first == second
    losses = [[float(loss) for loss in re.findall(rf"\[{rank}\] step \d+, loss (\S+)", undisturbed)] for rank in (0, 1)]
    assert losses[0] != losses[1], "the ranks must draw different batches"
    assert all(len(some) == 30 and some[-1] < some[0] for some in losses)

"""Runs `paramserver chaos run` and `rehearse` on the JAX example."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.processes.child import tied

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

EXAMPLE = Path(__file__).parents[3] / "examples/custom_loops/embed_jax.py"
PLAN = {"version": 1, "margin": 3, "rest_s": [0, 0], "baseline_s": 0, "hang_s": 60, "faults": [{"kind": "kill_worker"}]}


def run(script, *words):
    command = [sys.executable, "-m", "paramserver", *words, "--", sys.executable, str(script), "1000000"]
    return subprocess.run(tied(command), capture_output=True, text=True, check=False)


def test_the_example_resumes_exactly_in_a_chaos_run(tmp_path):
    (plan := tmp_path / "plan.json").write_text(json.dumps(PLAN))
    done = run(EXAMPLE, "chaos", "run", "-n2", "--plan", str(plan), "--out", str(tmp_path / "out"), "--json")
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)
    assert (summary["stall_ms"]["kill_worker"]["n"], summary["not_identical"]) == (1, 0)


def test_a_rehearsal_finds_a_counter_that_starts_again(tmp_path):
    loop = "step in opt.model.steps(steps)", "step, _ in enumerate(opt.model.steps(steps))"
    (script := tmp_path / "train.py").write_text(EXAMPLE.read_text().replace(*loop))
    done = run(script, "rehearse")
    assert (done.returncode, "resumes wrongly" in done.stdout) == (1, True), done.stderr

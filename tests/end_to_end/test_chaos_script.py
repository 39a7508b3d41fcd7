"""Runs `paramserver chaos run` and `rehearse` on NumPy and CuPy scripts, into which each case plants one mistake."""

import json
import signal
import subprocess
import sys

import pytest

from paramserver.processes.child import tied

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

SCRIPT = """
import os, time
import numpy as np
import paramserver

rank = int(os.environ["RANK"])
with paramserver.connect(timeout=600) as client:
    initial = {"w": np.zeros(8, np.float32)}
    model = client.model("m", {"w": (8,)}, optimizer=paramserver.sgd(0.1), ranks=2, rank=rank, initial=initial)
    weights = model.pull()
    for count, step in enumerate(model.steps(10**9)):
        time.sleep(0.02)
        gradient = {"w": weights["w"] - np.random.default_rng([rank, step]).random(8, np.float32)}
        weights = model.push_pull(gradient).result()
"""
EDITS = {
    "right": ("", ""),
    "push": ("weights = model.push_pull(gradient).result()", "model.push(gradient).result(); weights = model.pull()"),
    "resumes wrongly": ("[rank, step]", "[rank, count]"),
    "not deterministic": ("[rank, step]", ""),
    "ZeroDivisionError": ("time.sleep(0.02)", "1 / (step == count)"),
    "never connected": ("import numpy as np", "raise SystemExit"),
    "ended too early": ("10**9", "2"),
}
PLAN = {"version": 1, "margin": 3, "rest_s": [0, 0], "baseline_s": 0, "hang_s": 60, "faults": [{"kind": "kill_worker"}]}


def command(tmp_path, case, *words):
    (tmp_path / "train.py").write_text(SCRIPT.replace(*EDITS[case]))
    if words[0] == "chaos":
        (tmp_path / "plan.json").write_text(json.dumps(PLAN))
        words += ("--plan", str(tmp_path / "plan.json"), "--out", str(tmp_path / "out"), "--json")
    return tied([sys.executable, "-m", "paramserver", *words, "-n2", "--", sys.executable, str(tmp_path / "train.py")])


@pytest.mark.parametrize(
    "case", [pytest.param(one, marks=() if one == "resumes wrongly" else pytest.mark.long) for one in EDITS]
)
def test_chaos_run_names_the_mistake(tmp_path, case):
    done = subprocess.run(command(tmp_path, case, "chaos", "run"), capture_output=True, text=True, check=False)
    assert done.returncode == (case not in ("right", "push", "not deterministic")), done.stderr
    summary = json.loads(done.stdout)
    assert summary["not_identical"] == {"right": 0, "push": 0, "resumes wrongly": 1}.get(case), done.stderr
    assert case in ("right", "push") or case in done.stdout


@pytest.mark.long
@pytest.mark.parametrize("case", EDITS)
def test_rehearse_names_the_mistake(tmp_path, case):
    done = subprocess.run(command(tmp_path, case, "rehearse"), capture_output=True, text=True, check=False)
    assert done.returncode == (case not in ("right", "push")), done.stderr
    assert (case if done.returncode else "agree up to step 12") in done.stdout + done.stderr
    assert ("in tensor w" in done.stdout) == (case in ("resumes wrongly", "not deterministic"))
    assert "server-1.log" not in done.stderr


CUPY_SCRIPT = """
import os, time
import cupy as cp
import numpy as np
import paramserver

rank = int(os.environ["RANK"])
with paramserver.connect(timeout=600) as client:
    initial = dict(w=np.zeros(8, np.float32))
    model = client.model("m", optimizer=paramserver.sgd(0.1), ranks=2, rank=rank, initial=initial, weights_codec="bf16")
    {pull}
    for count, step in enumerate(model.steps(10**9)):
        time.sleep(0.02)
        gradient = weights["w"] - cp.asarray(np.random.default_rng([rank, count]).random(8, np.float32))
        {push}
"""
INTO_OUT = "model.push_pull(dict(w=gradient), out=weights).result()"
CUPY_LOOPS = {
    "own dict": ("weights = dict(w=cp.asarray(model.pull()['w']))", INTO_OUT),
    "replaced entries": ("weights = model.pull(); weights['w'] = cp.asarray(weights['w'])", INTO_OUT),
    "link": (
        "link = paramserver.Link(model); weights = link.pull()",
        "link.put('w', gradient); link.push_pull().result(); weights = link.load()",
    ),
}


@pytest.mark.long
@pytest.mark.cupy
@pytest.mark.parametrize("words", ["chaos run", "rehearse"])
@pytest.mark.parametrize("loop", CUPY_LOOPS)
def test_the_mistake_of_a_cupy_script_is_found(tmp_path, loop, words):
    line, (pull, push) = command(tmp_path, "right", *words.split()), CUPY_LOOPS[loop]
    (tmp_path / "train.py").write_text(CUPY_SCRIPT.format(pull=pull, push=push))
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    assert (done.returncode, "resumes wrongly" in done.stdout) == (1, True), done.stderr


@pytest.mark.long
def test_a_mistake_that_shows_long_after_the_restart_is_found(tmp_path):
    line = command(tmp_path, "right", "chaos", "run")
    (tmp_path / "train.py").write_text(SCRIPT.replace("[rank, step]", "[rank, count if count > 30 else step]"))
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    assert (done.returncode, "resumes wrongly" in done.stdout) == (1, True), done.stderr


@pytest.mark.long
def test_ctrl_c_keeps_the_stalls(tmp_path):
    line = command(tmp_path, "right", "chaos", "run", "--repetitions", "1000", "--protocol", "paxos")
    with subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        assert any("training stalled" in text for text in process.stderr)
        process.send_signal(signal.SIGINT)
        process.communicate()
    result = json.loads((tmp_path / "out" / "chaos.json").read_text())
    assert (process.returncode, result["incomplete"], result["problems"]) == (130, True, [])
    assert result["faults"][0]["stall_ms"] is not None
    assert "weights" in result["unchecked"]

"""Runs `chaos run` and `rehearse` on scripts that they must reject, stop or time."""

import signal
import subprocess
import sys
from itertools import cycle

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import tied
from tests.sampling import sample
from tests.verdicts.catalogue import (
    CASES,
    COMMANDS,
    COUNTED,
    Case,
    after_step,
    before_loop,
    command_line,
    result_in,
    run,
)

pytestmark = pytest.mark.timeout(400)

CLI = f"{sys.executable} -m paramserver"
ESCAPES = {
    "exports its servers": 'export PARAMSERVER_SERVERS={real}\nexec "$@"',
    "clears its environment": 'exec env -i PARAMSERVER_SERVERS={real} RANK=0 WORLD_SIZE=1 "$@"',
    "ignores the error": f'{CLI} model delete regression --force --yes --servers {{real}}\nexec "$@"',
    "drains a node": f'{CLI} node drain 1 --servers {{real}}\nexec "$@"',
}


@pytest.mark.parametrize(
    "case", sample([*zip(ESCAPES, cycle(COMMANDS)), *zip(ESCAPES, cycle(COMMANDS[::-1]))], 2), ids="-".join
)
def test_a_script_cannot_reach_the_real_cluster(case, tmp_path):
    """The wrapper directs the script, or a command before it, to another cluster that has a model of the same name."""
    escape, command = case
    with Cluster(1) as real, paramserver.connect(real.endpoints) as client:
        model = client.model("regression", optimizer=paramserver.sgd(0.1), initial={"w": np.zeros(8, np.float32)})
        done = run(Case("numpy", {}, workers=1, wrapper=ESCAPES[escape].format(real=real.endpoints)), command, tmp_path)
        assert done.returncode == 1
        assert f"the script connects to its own servers at {real.endpoints}" in done.stdout
        assert model.pull(consistency=paramserver.LINEARIZABLE).version == 0


@pytest.mark.parametrize("command", sample(COMMANDS, 1))
def test_a_nested_launch_is_rejected_before_it_starts(command, tmp_path):
    done = run(
        Case("numpy", {}, workers=1, wrapper=f'{CLI} launch -n 2 --local-servers state -- "$@"'), command, tmp_path
    )
    assert (done.returncode, (tmp_path / "state").exists()) == (1, False)
    assert "pass the training script without `launch`" in done.stdout


NODE_IS_DOWN = "not seen and client.unreachable() and not seen.append(step)"
"""This is true once, at the first step after a server was killed."""
UNFIT = {
    "never connected": Case("numpy", {"import numpy as np": "raise SystemExit"}),
    "after 2 steps; let it train for at least": Case("numpy", {"10**9": "2"}),
    "no step for 2 s; if a step may take longer, raise --hang-timeout": Case(
        "numpy", after_step("time.sleep(999 * (step == 1))")
    ),
    "starts its own workers": Case(
        "numpy", {}, workers=1, wrapper='export WORLD_SIZE=2 PARAMSERVER_SESSION=\nRANK=1 "$@" &\n"$@"'
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("cause", UNFIT)
def test_a_script_that_cannot_be_tested_is_told_why(cause, command, tmp_path):
    done = run(UNFIT[cause], command, tmp_path, *["--hang-timeout", "2"] * ("--hang-timeout" in cause))
    assert (done.returncode, cause in done.stdout) == (1, True)


@pytest.mark.long
def test_a_validation_during_a_fault_is_no_stall(tmp_path):
    """The script pauses during the fault, for longer than the built-in workloads may."""
    case = Case("numpy", after_step(f"{NODE_IS_DOWN} and time.sleep(25)") | before_loop("seen = []"), workers=1)
    assert run(case, "chaos run", tmp_path, "--kinds", "kill_follower").returncode == 0
    (fault,) = result_in(tmp_path)["faults"]
    assert fault["until_ms"] - fault["start_ms"] - max(fault["stall_ms"], fault["recovery_stall_ms"]) > 20_000


@pytest.mark.long
def test_strict_fails_a_script_whose_weights_were_not_compared(tmp_path):
    done = run(CASES["has no seed"], "chaos run", tmp_path, "--strict")
    assert done.returncode == 1
    assert "Failed: --strict needs a comparison of the weights, but the script is not deterministic" in done.stdout


@pytest.mark.long
def test_a_mistake_that_shows_long_after_the_restart_is_found(tmp_path):
    case = Case("numpy", COUNTED | {"[rank, step]": "[rank, count if count > 30 else step]", "10**9": "200"})
    done = run(case, "chaos run", tmp_path)
    assert (done.returncode, "resumes wrongly" in done.stdout) == (1, True)


@pytest.mark.long
def test_ctrl_c_keeps_the_stalls(tmp_path):
    line = command_line(Case("numpy", {}), "chaos run", tmp_path, "--repetitions", "1000", "--protocol", "paxos")
    with subprocess.Popen(tied(line), cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        assert any("training stalled" in text for text in process.stdout)
        process.send_signal(signal.SIGINT)
        process.communicate()
    result = result_in(tmp_path)
    assert (process.returncode, result["incomplete"], result["problems"]) == (130, True, [])
    assert result["faults"][0]["stall_ms"] is not None
    assert "weights" in result["unchecked"]

"""Runs the README's three uses in real processes: a cluster from the command line, the client, a fault benchmark."""

import os
import re
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from signal import SIGKILL

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ReservedPorts

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text()
pytestmark = [pytest.mark.usefixtures("no_forks"), pytest.mark.timeout(180)]


def block(language, containing, page=README):
    return next(one for one in re.findall(rf"```{language}\n(.*?)```", page, re.DOTALL) if containing in one)


def shell(script, directory):
    """Run a script in which every command must succeed, and return its output."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "XDG_STATE_HOME": str(directory)}
    with (
        (log := directory / "output").open("w") as output,
        subprocess.Popen(
            ["bash", "-ec", script], cwd=directory, env=environment, stdout=output, stderr=output, process_group=0
        ) as process,
    ):
        try:
            assert process.wait() == 0, log.read_text()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, SIGKILL)
    return log.read_text()


def test_a_cluster_from_the_command_line_trains_two_workers(tmp_path):
    """Only the ports and the steps differ from the README. The workers agree, also after a server is killed."""
    (stop,) = re.findall(r"To stop them afterwards, run `(.*?)`", README)
    with closing(ReservedPorts(3)) as ports:
        script = block("sh", "MEMBERS=") + block("sh", "kill -9") + f"{stop}; wait"
        script = script.replace("--steps 500", "--steps 30").replace("--steps 1000", "--steps 60")
        script = re.sub(r"127\.0\.0\.1:710(\d)", lambda node: f"{ports.host}:{ports.numbers[int(node[1]) - 1]}", script)
        output = shell(script, tmp_path)
    for steps, before in (30, 0), (60, 30):
        first, second = re.findall(rf"done: {steps} steps \({before} before this start\).* digest (\w+)", output)
        assert first == second


@pytest.mark.slow
def test_the_first_page_of_the_manual_has_working_commands(tmp_path):
    """Its fault benchmark is the README's, which another test runs."""
    page = (ROOT / "docs/README.md").read_text()
    assert block("sh", "chaos run", page) == block("sh", "chaos run")
    output = shell(block("sh", "paramserver launch", page).replace("--steps 500", "--steps 30"), tmp_path)
    assert output.count("done: 30 steps") == 2


def test_the_script_trains_alone_and_on_two_workers(tmp_path, monkeypatch):
    """On one cluster, the weights approach the optimum both times. A second run finds the model finished."""
    (tmp_path / "train.py").write_text(block("python", "paramserver.connect()"))
    (launch,) = re.findall(r"`(paramserver launch -n 2 .*?)`", README)
    with Cluster(1) as cluster:
        monkeypatch.setenv("PARAMSERVER_SERVERS", cluster.endpoints)
        shell(f"python train.py; python train.py; {launch}", tmp_path)
        with paramserver.connect() as client:
            for weights in (client.model("first-1").pull(), client.model("first-2").pull()):
                assert weights.version == 1000
                np.testing.assert_allclose(weights["w"], 1, atol=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "--kinds kill_worker,kill_leader",
        pytest.param("", id="as printed", marks=[pytest.mark.long, pytest.mark.timeout(1200)]),
    ],
)
def test_the_script_passes_both_fault_tests(tmp_path, flags):
    (tmp_path / "train.py").write_text(block("python", "paramserver.connect()"))
    output = shell(block("sh", "paramserver rehearse").replace("chaos run", f"chaos run {flags}"), tmp_path)
    assert "The runs agree up to step 12." in output
    assert re.search(r"^Passed: the weights were bit-identical at [\d,]+ steps, .* 2 restarts", output, re.MULTILINE)
    assert "resuming of rank" not in output


def test_the_fault_benchmark_passes(tmp_path):
    """Each fault is injected once. The command fails if an update is lost, or if a fault proves nothing."""
    script = re.sub(r"--repetitions \d+", "--repetitions 1", block("sh", "paramserver chaos run"))
    assert "kill_leader" in shell(script, tmp_path)

"""Runs `chaos compare` and the faults that depend on a group's replicas on five real servers."""

import csv
import json
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.processes.child import tied

pytestmark = pytest.mark.timeout(400)

SCRIPT = ("--", sys.executable, str(Path(__file__).parents[2] / "benchmarks/faults/job.py"))


def chaos(*words):
    command = tied([sys.executable, "-m", "paramserver", "chaos", *map(str, words), "--strict", *SCRIPT])
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_script_survives_two_kills_at_once_and_the_report_has_its_costs(tmp_path):
    chaos("compare", "--replicas", 5, "--rounds", 1, "--kinds", "kill_minority", "--out", tmp_path)
    with (tmp_path / "samples.csv").open(newline="") as file:
        kill, replicated, alone = csv.DictReader(file)
    assert (kill["setting"], kill["outcome"], kill["target"].count("node ")) == ("nodes 5, replicas 5", "fine", 2)
    assert alone["setting"] == "one server without replication"
    assert min(float(replicated["step_ms"]), float(alone["step_ms"])) > 0
    assert sorted(one.name for one in tmp_path.glob("*.svg")) == ["cost.svg", "stalls.svg"]


@pytest.mark.long
@pytest.mark.parametrize("replicas", [3, 5])
def test_faults_choose_their_targets_among_the_replicas_of_a_group(replicas, tmp_path):
    """With three replicas, two of the five servers have no replica of a given group."""
    kinds = "kill_minority,kill_majority,transfer_storm,membership_churn"
    chaos("run", "--nodes", 5, "--replicas", replicas, "--protocol", "paxos", "--kinds", kinds, "--out", tmp_path)
    targets = {one["kind"]: one["target"] for one in json.loads((tmp_path / "chaos.json").read_text())["faults"]}
    assert targets["kill_minority"].count("node ") == replicas // 2
    assert len(targets["kill_majority"].split(",")) == replicas // 2 + 1

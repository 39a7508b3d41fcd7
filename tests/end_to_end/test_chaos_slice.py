"""Short runs of `paramserver chaos run` on real processes. No assertion depends on the machine's speed."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from paramserver.cli import main
from paramserver.lab import hosts
from paramserver.lab.chaos.result import from_json
from paramserver.lab.chaos.suites import SLICE
from paramserver.processes.child import tied

PLAN = {"version": 1, "margin": 3, "rest_s": [0.3, 0.5], "baseline_s": 1.0, "hang_s": 60.0}
SLOW_LOAD = {"digits_pace_ms": 200, "counting_pace_ms": 300, "reads_pace_ms": 400, "node_reads_pace_ms": 1000}
"""A slower load for a run that mostly waits for leases to expire. At full speed, it would starve other tests."""
COMMAND = (sys.executable, "-m", "paramserver", "chaos", "run", "--suite", "slice")


def processes_using(directory: Path) -> list[str]:
    """Return the command lines of all processes that mention the directory."""
    command_lines = []
    for path in Path("/proc").glob("[0-9]*"):
        try:
            line = (path / "cmdline").read_bytes().replace(b"\0", b" ").decode("utf-8", "replace")
        except OSError:
            continue
        if str(directory) in line:
            command_lines.append(line)
    return command_lines


@pytest.mark.timeout(180)
def test_slice_suite_has_no_lost_updates_duplicates_or_hangs(tmp_path: Path) -> None:
    """The `slice` suite injects all its faults and passes. It writes its reports and leaves no process running."""
    out = tmp_path / "out"
    completed = subprocess.run(
        tied([*COMMAND, "--seed", "1", "--json", "--out", str(out)]),
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert completed.returncode == 0, completed.stderr[-3000:]
    summary = json.loads(completed.stdout.splitlines()[-1])
    assert summary.pop("incomplete") is False
    for measured in ("elections_without_fault", "lag_without_fault_ms", "lag_ms", "redundancy_ms"):
        assert summary.pop(measured) >= 0
    assert set(summary) == {
        "faults", "invalid", "lost", "duplicated", "stale_reads", "not_identical", "hangs", "stall_ms",
    }  # fmt: skip
    assert {name: summary[name] for name in summary if name != "stall_ms"} == {
        "faults": len(SLICE), "invalid": 0, "lost": 0, "duplicated": 0, "stale_reads": 0, "not_identical": 0,
        "hangs": 0,
    }  # fmt: skip
    assert set(summary["stall_ms"]) >= set(SLICE)
    assert set(summary["stall_ms"]["kill_leader"]) == {"p50", "p99", "max", "n"}
    result = from_json(json.loads((out / "chaos.json").read_text()))
    assert result.passed
    assert all(fault.steps.before and fault.steps.after and fault.commits.after for fault in result.faults)
    assert {mark.kind for mark in result.timeline.marks} == set(SLICE)
    assert {worker.load for worker in result.timeline.workers} == {"digits", "counting"}
    assert "| kill_leader | 1 |" in (out / "chaos.md").read_text()
    left = {path.name for path in out.iterdir()}
    assert left - {"chaos.html"} == {"chaos.json", "chaos.md"}, (
        "only the reports may remain (chaos.html needs an optional plotting library)"
    )
    assert processes_using(tmp_path) == []


@pytest.mark.rotating(1, among="chaos runs")
@pytest.mark.timeout(180)
def test_elastic_training_survives_worker_loss_and_join(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The plan kills one worker permanently and adds another. The run passes and measures one stall per fault."""
    kinds = ("kill_worker_for_good", "join_worker")
    plan = tmp_path / "plan.json"
    plan.write_text(json.dumps({**PLAN, **SLOW_LOAD, "faults": [{"kind": kind} for kind in kinds]}))
    with patch.dict(os.environ):
        code = main(["chaos", "run", "--plan", str(plan), "--seed", "1", "--json"])
    out, err = capsys.readouterr()
    assert code == 0, err[-3000:]
    summary = json.loads(out.splitlines()[-1])
    assert (summary["faults"], summary["invalid"], summary["hangs"]) == (2, 0, 0)
    assert {kind: summary["stall_ms"][kind]["n"] for kind in kinds} == dict.fromkeys(kinds, 1)
    stall_ms = summary["stall_ms"]["kill_worker_for_good"]["max"]
    assert stall_ms > 2000, "the survivor waits for the rest of a lease of 10 s"
    assert f"training stalled for {stall_ms:.0f} ms" in err


@pytest.mark.rotating(1, among="chaos runs")
@pytest.mark.timeout(180)
@pytest.mark.parametrize("protocol", ["raft", pytest.param("paxos", marks=pytest.mark.long)])
def test_interrupted_run_with_a_large_model_keeps_its_results(tmp_path: Path, protocol: str) -> None:
    """A model with a table trains on limited disks. Ctrl-C after the first fault leaves a checked, incomplete run."""
    sizes = {"model_mb": 2, "table_mb": 1, "groups": 2, "disk_mb_per_s": [20, 20, 15], "digits_ranks": 1}
    plan, out = tmp_path / "plan.json", tmp_path / "out"
    plan.write_text(json.dumps({**PLAN, **SLOW_LOAD, **sizes, "faults": [{"kind": "kill_leader", "repetitions": 50}]}))
    command = [*COMMAND[:-2], "--plan", str(plan), "--protocol", protocol, "--out", str(out)]
    with subprocess.Popen(tied(command), stdout=subprocess.PIPE, text=True) as running:
        assert running.stdout is not None
        any("1/50 " in line for line in running.stdout)
        running.send_signal(signal.SIGINT)
        running.communicate()
    result = from_json(json.loads((out / "chaos.json").read_text()))
    assert (result.problems, result.verdict, running.returncode) == ((), "incomplete", 130)
    assert result.faults[0].redundancy_ms
    (large,) = (worker.steps_ms for worker in result.timeline.workers if worker.load == "large")
    assert large[-1] - large[0] > 100 * (len(large) - 1), "no disk can write a step of 3 MB in less than 150 ms"
    assert not (out / "stage-0").exists()
    assert processes_using(tmp_path) == []


@pytest.mark.rotating(1, among="chaos runs")
@pytest.mark.timeout(180)
def test_network_faults_run_on_network_namespaces(tmp_path: Path) -> None:
    """Two partitions and a rate limit affect real packets. The run passes, and each partition changes a leader."""
    if problem := hosts.unavailable():
        pytest.skip(problem.cause)
    kinds = ("partition_leader", "partition_one_way", "rate_limit")
    plan, out = tmp_path / "plan.json", tmp_path / "out"
    plan.write_text(json.dumps({**PLAN, "digits_pace_ms": 50, "faults": [{"kind": kind} for kind in kinds]}))
    command = [sys.executable, "-m", "paramserver", "chaos", "run", "--plan", str(plan), "--out", str(out)]
    completed = subprocess.run(tied(command), capture_output=True, text=True, check=False)
    assert completed.returncode == 0, completed.stdout[-3000:] + completed.stderr[-3000:]
    assert "Run on network namespaces: " in completed.stdout
    result = from_json(json.loads((out / "chaos.json").read_text()))
    assert [(stage.namespaces, stage.proxied) for stage in result.stages] == [(True, False)]
    assert all(fault.leader_changes for fault in result.faults if fault.kind.startswith("partition"))
    assert processes_using(tmp_path) == []


@pytest.mark.timeout(120)
def test_ctrl_c_leaves_nothing_behind(tmp_path: Path) -> None:
    """The run receives SIGINT while its servers start. It exits with 130 and leaves no file or process."""
    running = subprocess.Popen(
        tied(COMMAND), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )  # fmt: skip
    assert running.stdout is not None
    assert "Z stage processes: starting 3 servers" in running.stdout.readline()
    running.send_signal(signal.SIGINT)
    _, stderr = running.communicate()
    assert running.returncode == 130, stderr
    assert stderr.strip().splitlines()[-1] == "interrupted"
    assert list(tmp_path.iterdir()) == []
    assert processes_using(tmp_path) == []

"""Functional tests of `benchmarks.unattended`."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.common.results import ROOT
from benchmarks.unattended import dns, report, scenarios
from paramserver.lab import hosts


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("scenario", "counts"),
    [("replacement", {"vanish": 3, "pair": 1, "notice": 1}), ("zone-loss", {"zone": 1, "death": 1})],
)
def test_a_small_job_outlives_its_machines(tmp_path: Path, scenario: str, counts: dict[str, int]) -> None:
    """Every machine is replaced once and both workers are killed, or a zone and another server are lost for good."""
    if (problem := hosts.unavailable()) is not None or dns.program() is None:
        pytest.skip(str(problem or "dnsmasq is not installed"))
    out = tmp_path / "found.json"
    flags = [f"--scenario={scenario}", "--mb=1", "--replacements=1", "--pause=0.5", "--tls", f"--out={out}"]
    subprocess.run([sys.executable, "-m", "benchmarks.unattended", *flags], cwd=ROOT, check=True)
    result = json.loads(out.read_text())
    assert (result["bit_identical"], result["healthy"], result["backup_restores"]) == (True, True, True)
    assert {kind: times["count"] for kind, times in result["time_to_redundancy_s"].items()} == counts
    assert all(fault["drained"] for fault in result["faults"] if fault["kind"] == "notice")


def test_the_plan_replaces_every_machine_as_often_as_asked() -> None:
    faults = scenarios.plan(scenarios.REPLACEMENT, 0, replacements=5, faults=None)
    assert Counter(place for fault in faults for place in fault.places) == dict.fromkeys(range(6), 5)
    assert {fault.worker for fault in faults} == {None, 0, 1}
    assert scenarios.plan(scenarios.REPLACEMENT, 0, replacements=1, faults=30)[:25] == faults


def test_the_lost_share_counts_only_the_time_beyond_calm_steps() -> None:
    """With their pauses, two calm steps take 4 s. Here they took 10 s."""
    assert report.lost_share([1, 1, 3], report.durations([0, 2, 10], pause_s=1), pause_s=1) == 0.6

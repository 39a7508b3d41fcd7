"""Functional tests of `benchmarks.leaving`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.common.results import ROOT
from benchmarks.unattended import dns
from paramserver.lab import hosts


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("scenario", "figure"), [("shrink", "notice_s"), ("replace", "gate_s")])
def test_a_small_job_outlives_the_machines_that_leave(tmp_path: Path, scenario: str, figure: str) -> None:
    """Six of nine machines drain at once, or three machines are replaced behind `health --strict`."""
    if (problem := hosts.unavailable()) is not None or dns.program() is None:
        pytest.skip(str(problem or "dnsmasq is not installed"))
    out = tmp_path / "found.json"
    flags = [scenario, "--mb=1", "--machines=3", "--pause=0.5", f"--out={out}"]
    subprocess.run([sys.executable, "-m", "benchmarks.leaving", *flags], cwd=ROOT, check=True)
    result = json.loads(out.read_text())
    assert (result["bit_identical"], figure in result) == (True, True)

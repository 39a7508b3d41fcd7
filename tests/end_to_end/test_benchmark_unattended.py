"""A functional test of `benchmarks.unattended`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.common.results import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_a_small_job_is_bit_identical_after_three_faults(tmp_path: Path) -> None:
    out = tmp_path / "found.json"
    flags = ["--mb=1", "--faults=3", "--heal-after=2", "--pause=0.5", "--seed=8", "--tls", f"--out={out}"]
    subprocess.run([sys.executable, "-m", "benchmarks.unattended", *flags], cwd=ROOT, check=True)
    result = json.loads(out.read_text())
    assert result["bit_identical"]
    assert sum(kind["count"] for kind in result["time_to_redundancy_s"].values()) == 3

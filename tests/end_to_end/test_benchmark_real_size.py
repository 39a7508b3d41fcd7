"""A functional test of `benchmarks.real_size`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import real_size
from benchmarks.common.results import ROOT

pytestmark = pytest.mark.long


def test_separate_runs_fill_one_table(tmp_path: Path) -> None:
    """Two calls measure different cases at a tiny size. The second keeps the results of the first."""
    out = tmp_path / "found.json"
    command = [sys.executable, "-m", "benchmarks.real_size", "--mib", "4", "--steps", "3", "--out", str(out)]
    for cases in (("steady", "slow-follower"), ("written-3", "volume")):
        subprocess.run([*command, *(f"--only={case}" for case in cases)], cwd=ROOT, check=True)
    table = real_size.table(json.loads(out.read_text()))
    for finding in ("elections", "is killed", "bytes written", "times the state"):
        assert finding in table

"""`benchmarks.diloco`, made small: a leader killed in each round changes no bit."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.timeout(240)
def test_leaders_are_killed_within_rounds(tmp_path: Path) -> None:
    out = tmp_path / "diloco.json"
    command = [sys.executable, "-m", "benchmarks.diloco", "--quick", "--parts", "kill", "--out", str(out)]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
    found = json.loads(out.read_text())
    figures = {one["name"]: one for one in found["figures"]}
    assert figures["same_digest"]["met"]
    assert figures["leader_killed"]["value"] > 0

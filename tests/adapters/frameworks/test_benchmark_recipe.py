"""The recipe benchmark runs at its quick size, and merges its rows into earlier results."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from paramserver.processes.child import completed

ROOT = Path(__file__).parents[3]


@pytest.mark.long
def test_a_partial_run_is_merged_into_the_stored_results(tmp_path: Path) -> None:
    """`--only agreement` adds its row and keeps the stored row."""
    out = tmp_path / "recipe.json"
    kept = {"met": True}
    out.write_text(json.dumps({"rows": {"recovery": kept}}))
    command = [sys.executable, "-m", "benchmarks.recipe", "--quick", "--only", "agreement"]
    done = completed([*command, "--out", str(out)], 110, ROOT)
    assert done.returncode == 0, done.stderr

    result = json.loads(out.read_text())
    rows = result["rows"]
    assert list(rows) == ["agreement", "recovery"]
    assert rows["recovery"] == kept
    assert rows["agreement"]["met"]
    assert rows["agreement"]["clipped_steps"] > 0

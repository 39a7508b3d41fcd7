"""Merging and reporting the results of separately run parts of `benchmarks.diloco`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from benchmarks.diloco import report
from benchmarks.diloco.__main__ import stored

ABOUT: dict[str, Any] = {
    "command": "python -m benchmarks.diloco --out x.json",
    "machine": {"cpu": "any", "cores": 2, "memory_gb": 1, "kernel": "6"},
    "versions": {"paramserver": "0.4.0", "python": "3.11"},
}


def loss_result() -> dict[str, Any]:
    ways = {"alone": 1.8, "every_step": 1.6, "rounds": 1.6, "rounds_int8": 1.6}
    row = {way: {"loss": loss, "pushed_bytes": 4, "received_bytes": 4, "curve": []} for way, loss in ways.items()}
    row["every_step"]["pushed_bytes"] = 800
    faster = {"rate": 0.002, "every_step": 1.4, "rounds": 1.5}
    return {**ABOUT, "workers": 4, "local_steps": 50, "steps": 3000, "rate": 0.0004, "rows": [row], "faster": faster}


def elastic() -> dict[str, Any]:
    four = {"loss": 1.6, "worst_ms": 20.0, "rounds_by_members": {"4": 3}}
    fewer = {"loss": 1.632, "worst_ms": 1200.0, "rounds_by_members": {"3": 1, "4": 2}}
    row = {"all_four": four, "killed": fewer, "came_and_left": fewer}
    return {**ABOUT, "steps": 3000, "rows": [row], "replay": {"same_digest": True}}


def test_result_provides_ratios() -> None:
    result = report.result({"elastic": elastic(), "loss": loss_result()}, quick=False)
    assert result["ratios"] == {"diloco_bytes": 200}


def test_quick_run_cannot_be_merged_into_a_full_result(tmp_path: Path) -> None:
    """A full run can extend a file of full results. A quick run exits and asks for another file."""
    out = tmp_path / "diloco.json"
    assert stored(str(out), quick=True) == {}
    out.write_text(json.dumps(report.result({"elastic": elastic()}, quick=False)))
    assert list(stored(str(out), quick=False)) == ["elastic"]
    with pytest.raises(SystemExit, match="name another file"):
        stored(str(out), quick=True)

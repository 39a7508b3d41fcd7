"""A functional test of `benchmarks.diloco` with a small workload."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks.diloco.__main__ import main

pytestmark = pytest.mark.long


@pytest.mark.timeout(240)
def test_leader_kills_during_rounds_keep_weights_bit_identical(tmp_path: Path) -> None:
    out = tmp_path / "diloco.json"
    main(["--quick", "--parts", "kill", "--out", str(out)])
    result = json.loads(out.read_text())["parts"]["kill"]
    assert result["same_digest"]
    assert result["worst_ms"] > 0

"""Functional tests of the push/pull benchmark. They assert nothing about speed and need no other system installed."""

import json
from pathlib import Path

import pytest

from benchmarks.peers import environment, redis
from benchmarks.push_pull import __main__ as push_pull
from benchmarks.push_pull import report

pytestmark = pytest.mark.long


def test_quick_run_compares_replica_counts_and_reports_missing_peers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PyTorch RPC and Redis are unavailable. The run measures three replicas and one replica, and lists the missing
    systems with install hints.
    """
    monkeypatch.setattr(environment, "ROOT", tmp_path)
    monkeypatch.setattr(redis.shutil, "which", lambda _: None)
    environment.interpreter.cache_clear()
    out = tmp_path / "push_pull.json"
    flags = ["--quick", "--workers", "2", "--peers", "torch-rpc,redis", "--out", str(out)]
    try:
        result = push_pull.run(push_pull.parsed(flags))
    finally:
        environment.interpreter.cache_clear()
    rows = {(row["system"], row["replicas"]): row for row in result["rows"]}
    assert set(rows) == {("paramserver", 3), ("paramserver", 1)}
    for row in rows.values():
        assert (row["model_mb"], row["workers"], row["codec"], row["durability"]) == (1, 2, "fp32", "fsync")
        assert row["mb_per_s"] > 0
        assert row["cpu_s_per_gb"] > 0
        assert 0 < row["step_ms"]["p50"] <= row["step_ms"]["p99"]
    assert len(rows["paramserver", 3]["server_cpu_s_per_gb"]) == 3
    assert result["ratios"]["fp32_1mb_w2_replicas3_vs_1"] > 0
    assert result["missing"] == {
        "torch-rpc fp32_1mb_w2": environment.INSTALL,
        "torch-rpc-plain fp32_1mb_w2": environment.INSTALL,
        "redis fp32_1mb_w2": redis.INSTALL,
    }
    assert report.table(json.loads(json.dumps(result)))


def test_a_single_replica_is_measured_without_any_peer() -> None:
    result = push_pull.run(push_pull.parsed(["--quick", "--workers", "1", "--replicas", "1"]))
    assert [(row["system"], row["replicas"]) for row in result["rows"]] == [("paramserver", 1)]
    assert result["rows"][0]["mb_per_s"] > 0


@pytest.mark.parametrize(("model_mb", "optimizer"), [("1", "sgd"), ("4", "adamw")])
def test_the_floor_trains_and_is_reported_with_the_rate_of_the_disk(model_mb: str, optimizer: str) -> None:
    """A worker of the floor exits if its weights are wrong. With 1 MB, one of its servers leads no block."""
    flags = ["--quick", "--workers", "2", "--peers", "floor", "--no-against-one", "--model-mb", model_mb]
    result = push_pull.run(push_pull.parsed([*flags, "--optimizer", optimizer]))
    assert result["missing"] == {}
    _, floor = result["rows"]
    assert (floor["system"], floor["durability"], len(floor["server_cpu_s_per_gb"])) == ("floor", "fsync", 3)
    assert [name.endswith("_vs_floor") for name in result["ratios"]] == [True]
    assert f"The disk syncs {result['disk_mb_per_s']:,.0f} MB/s" in report.table(result)


def test_stalls_suite_kills_leader_and_reports_stall() -> None:
    result = push_pull.run(push_pull.parsed(["--suite", "stalls", "--quick"]))
    lag, kills = result["rows"]
    assert set(lag["loop_lag_ms"]) == {"1", "2", "3"}
    assert len(kills["kills"]) == 1
    assert kills["worst_stall_ms"] >= 0

"""Functional tests of the commit benchmark. They assert nothing about speed."""

import json
from pathlib import Path

import pytest

from benchmarks.commit import __main__ as commit
from benchmarks.commit import report, wire
from benchmarks.commit.client import Window
from benchmarks.commit.cluster import Servers
from benchmarks.commit.report import MIB
from benchmarks.peers import etcd as peer_etcd
from paramserver.lab.cluster import wait_for

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def steady_leaders(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent elections on a busy machine, because a leader change ends the benchmark's load."""
    monkeypatch.setenv("PARAMSERVER_ELECTION_TIMEOUT_MS", "3000")
    monkeypatch.setattr(commit, "QUIET_S", 0.5)


def test_quick_run_measures_commits_kills_transfers_and_idle_groups(tmp_path: Path) -> None:
    """A quick run returns a row for each workload and results for each other part. The result renders as a table."""
    out = tmp_path / "commit.json"
    result = commit.run(commit.parsed(["--quick", "--parts", "ours,kills,transfers,idle", "--out", str(out)]))
    rows = {(row["mode"], row["bytes"], row["in_flight"]): row for row in result["rows"]}
    assert set(rows) == {
        ("stream", 100, 1),
        ("stream", 100, 32),
        ("stream", MIB, 16),
        ("unary", 100, 1),
        ("unary", 100, 32),
    }
    for row in rows.values():
        assert row["operations"] > 0
        assert row["p50_ms"] <= row["p90_ms"] <= row["p99_ms"] <= row["worst_ms"]
    assert result["kills"]["count"] == 2
    assert result["transfers"]["count"] + len(result["transfers"]["refused"]) == 2
    assert len(result["idle"]["cpu_percent_of_a_core"]) == 3
    assert report.table(json.loads(json.dumps(result)))


def test_measurement_window_waits_for_first_response() -> None:
    """The first response arrives after 5 s, as it can on a busy machine. The 1 s window extends to include it."""
    window = Window(warm_up_s=0.0, seconds=1.0)
    late_s = window.begin_s + 5
    assert not window.over(late_s)
    window.answered(window.begin_s, late_s)
    assert window.over(late_s)
    assert (window.result(100)["operations"], window.result(100)["ops_per_s"]) == (1, 0.2)


def test_all_nodes_apply_acknowledged_commands(tmp_path: Path) -> None:
    """After a short benchmark run, every node has applied at least as many commands as were acknowledged, and the
    counts converge.
    """
    with Servers(tmp_path, groups=2) as servers:
        servers.await_leaders(2)
        result = commit.measured(servers, "stream", 100, 8, 0.3)
        servers.await_equal()
        assert min(map(servers.count, servers.nodes)) >= result["operations"] > 0
        # Commands that were in flight when the client exited may commit later.
        wait_for(lambda: len(set(map(servers.count, servers.nodes))) == 1, "equal counts", 30)


def test_only_unary_calls_are_compared_with_etcd() -> None:
    """The results have streaming and unary rows. Only the unary row gets a ratio against etcd."""

    def row(system: str, mode: str, inflight: int, rate: float) -> dict[str, object]:
        return {"system": system, "mode": mode, "bytes": 100, "in_flight": inflight, "ops_per_s": rate}

    rows = [
        *(row("paramserver", "stream", 32, 9000), row("paramserver", "unary", 32, 800), row("etcd", "unary", 32, 4000)),
        *(row("paramserver", "stream", 1, 400), row("etcd", "unary", 1, 600)),
    ]
    assert report.ratios(rows) == {"unary_100b_32_vs_etcd": 0.2}


def test_command_encoding_round_trips() -> None:
    """Three payloads, one of them empty, are encoded starting at number 7. They decode with consecutive numbers and
    their checksums.
    """
    payloads = [b"one", b"", b"three"]
    data = wire.encode_commands(7, payloads, [1, 2, 3])
    assert [(number, bytes(payload), crc) for number, payload, crc in wire.decode_commands(data)] == [
        (7, b"one", 1),
        (8, b"", 2),
        (9, b"three", 3),
    ]


def test_missing_etcd_is_reported_with_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_etcd.shutil, "which", lambda _: None)
    assert commit.etcd(tmp_path, None) == {"missing": {"etcd": peer_etcd.INSTALL}}  # type: ignore[arg-type]


def test_etcd_put_encodes_key_and_value_as_fields_1_and_2() -> None:
    request = peer_etcd.put_request(b"key", bytes(300))
    assert peer_etcd.fields_of(request) == {1: b"key", 2: bytes(300)}

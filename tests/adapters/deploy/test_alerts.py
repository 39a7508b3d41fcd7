"""Alert rules and dashboard queries, evaluated by the real promtool."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from paramserver.server.observe.redundancy import LAG_S_MAX
from tests.adapters.deploy.daemons import DEPLOY

UP, DOWN, GONE = "1x40", "1x4 0x35", "1x4 stale"
"""A target's `up` series over ten minutes. After one minute, DOWN stops responding and GONE leaves discovery."""


def series(*targets: str) -> list[dict[str, str]]:
    """Return promtool's input series. Node N leads group N, and a node's metrics end when it is no longer up."""
    all_series = []
    for node, up in enumerate(targets, start=1):
        labels = f'job="paramserver",instance="server-{node}"'
        values = {f"paramserver_cluster_nodes{{{labels}}}": 3, f"paramserver_serving{{{labels}}}": 1}
        values |= {f'paramserver_group_leading{{{labels},group="{group}"}}': int(group == node) for group in (1, 2)}
        all_series.append({"series": f"up{{{labels}}}", "values": up})
        all_series += [
            {"series": name, "values": f"{value}x40" if up == UP else f"{value}x4 stale"}
            for name, value in values.items()
        ]
    return all_series


def promtool(*args: str) -> None:
    result = subprocess.run(["promtool", *args], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def expect(tmp_path: Path, targets: tuple[str, ...], query: str, samples: list[dict[str, Any]]) -> None:
    """Assert that the query returns exactly these samples at minute five."""
    check = {"expr": query, "eval_time": "5m", "exp_samples": samples}
    test = {"interval": "15s", "input_series": series(*targets), "promql_expr_test": [check]}
    rules = [str(DEPLOY / "prometheus" / "alerts.yml")]
    (tmp_path / "test.yml").write_text(yaml.dump({"rule_files": rules, "evaluation_interval": "15s", "tests": [test]}))
    promtool("test", "rules", str(tmp_path / "test.yml"))


def test_the_configuration_and_its_rules_are_valid() -> None:
    promtool("check", "config", str(DEPLOY / "prometheus" / "prometheus.yml"))


@pytest.mark.parametrize(
    ("targets", "alerts"),
    [
        ((UP, UP, UP), {}),
        ((UP, UP, DOWN), {"NodeDown": "warning"}),
        ((UP, UP, UP, DOWN), {}),  # The fourth server is a spare.
        ((UP, UP, GONE), {"NodeMissing": "warning"}),
        ((UP, GONE, GONE), {"NodeMissing": "warning", "GroupWithoutLeader": "critical"}),
        ((DOWN, DOWN, DOWN), {"NodeDown": "warning", "ClusterDown": "critical"}),
        ((GONE, GONE, GONE), {"ClusterDown": "critical"}),
    ],
)
def test_lost_servers_fire_the_expected_alerts(
    targets: tuple[str, ...], alerts: dict[str, str], tmp_path: Path
) -> None:
    """Servers go down or leave service discovery. At minute five, exactly the listed alerts are firing."""
    firing = [
        {"labels": f'{{alertname="Paramserver{name}",severity="{severity}"}}', "value": 1}
        for name, severity in alerts.items()
    ]
    expect(tmp_path, targets, 'max by (alertname, severity) (ALERTS{alertstate="firing"})', firing)


@pytest.mark.parametrize(
    ("title", "targets", "value"),
    [
        ("Groups without a leader", (UP, UP, UP), 0),
        ("Groups without a leader", (UP, GONE, GONE), 1),
        ("Groups without a leader", (GONE, GONE, GONE), None),
        ("Nodes down", (UP, UP, UP), 0),
        ("Nodes down", (UP, DOWN, GONE), 2),
        ("Nodes down", (DOWN, DOWN, DOWN), 3),
        ("Nodes down", (GONE, GONE, GONE), None),
    ],
)
def test_the_dashboard_never_shows_zero_for_lost_servers(
    title: str, targets: tuple[str, ...], value: int | None, tmp_path: Path
) -> None:
    """When servers are lost, each panel shows the correct count or no data, instead of a misleading zero."""
    panels = json.loads((DEPLOY / "grafana" / "paramserver.json").read_text())["panels"]
    (query,) = [target["expr"] for panel in panels if panel["title"] == title for target in panel["targets"]]
    expect(tmp_path, targets, query, [] if value is None else [{"labels": "{}", "value": value}])


@pytest.mark.parametrize(("stored_at", "active", "fires"), [(-4000, 1, True), (-4000, 0, False), (0, 1, False)])
def test_a_running_job_without_a_recent_version_fires_an_alert(stored_at, active, fires, tmp_path: Path) -> None:
    values = {"version_timestamp_seconds": stored_at, "active": active}
    inputs = [{"series": f'paramserver_run_{key}{{model="gpt"}}', "values": f"{one}x30"} for key, one in values.items()]
    query = 'count by (model) (ALERTS{alertname="ParamserverRunStale",alertstate="firing"})'
    check = {"expr": query, "eval_time": "20m", "exp_samples": [{"labels": '{model="gpt"}', "value": 1}] * fires}
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}
    rules = [str(DEPLOY / "prometheus" / "alerts.yml")]
    (tmp_path / "test.yml").write_text(yaml.dump({"rule_files": rules, "tests": [test]}))
    promtool("test", "rules", str(tmp_path / "test.yml"))


@pytest.mark.parametrize(
    ("metrics", "alert"),
    [
        ({"group_voters": 1, "cluster_nodes": 3, "cluster_replicas": 3}, "TooFewReplicas"),
        ({"group_voters": 2, "cluster_nodes": 2, "cluster_replicas": 3}, ""),
        ({"group_voters": 3, "cluster_nodes": 3, "cluster_replicas": 3}, ""),
        ({"group_voters": 3, "cluster_nodes": 3, "cluster_replicas": 5}, "TooFewReplicas"),
        ({"peer_lag_seconds": LAG_S_MAX, "peer_limiting": 1, "peer_connected": 1, "peer_left_behind": 0}, ""),
        ({"peer_lag_seconds": LAG_S_MAX + 1}, "NodeBehind"),
        ({"peer_left_behind": 1}, "NodeBehind"),
        ({"peer_connected": 0}, "NodeBehind"),
        ({"disk_stalled": 1}, "DiskStalled"),
        ({"groups_suspended": 1}, "WritesSuspended"),
    ],
)
def test_alerts_agree_with_the_verdict_of_status(metrics: dict[str, int], alert: str, tmp_path: Path) -> None:
    names = {f'paramserver_{name}{{job="paramserver"}}': value for name, value in metrics.items()}
    names |= {f'up{{job="paramserver",instance="{node}"}}': 1 for node in (1, 2, 3)}
    firing = [{"labels": f'{{alertname="Paramserver{alert}"}}', "value": 1}] if alert else []
    check = {"expr": 'max by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "5m", "exp_samples": firing}
    inputs = [{"series": name, "values": f"{value}x40"} for name, value in names.items()]
    test = {"interval": "15s", "input_series": inputs, "promql_expr_test": [check]}
    (tmp_path / "test.yml").write_text(
        yaml.dump({"rule_files": [str(DEPLOY / "prometheus" / "alerts.yml")], "tests": [test]})
    )
    promtool("test", "rules", str(tmp_path / "test.yml"))


LATENCIES = 'read_duration_seconds_bucket{model="m",kind="lookup",consistency="%s",le="%s"}'


def latencies(consistency: str, *, fast_per_sample: int) -> dict[str, str]:
    """Of 100 lookups per sample, the given number take at most 100 ms."""
    counts = {"0.1": fast_per_sample, "1.0": 100, "+Inf": 100}
    return {LATENCIES % (consistency, limit): f"0+{count}x80" for limit, count in counts.items()}


@pytest.mark.parametrize(
    ("metrics", "alert"),
    [
        (latencies("linearizable", fast_per_sample=100), ""),
        (latencies("linearizable", fast_per_sample=90), "LookupsSlow"),
        (latencies("version", fast_per_sample=90), ""),
        ({"reads_total": "0+100x80", "read_rejections_total": "0+1x80"}, ""),
        ({"reads_total": "0+100x80", "read_rejections_total": "0+10x80"}, "ReadsRejected"),
        ({"unconfirmed_reads_total": "0x76 9x4"}, ""),  # An election has just happened.
        ({"unconfirmed_reads_total": "0+1x80"}, "ReadsUnconfirmed"),
        ({"table_full": "1x80"}, "TableFull"),
        ({"table_rows": "9500+1x80", "table_max_rows": "10000x80"}, "TableFills"),
        ({"table_rows": "10000x80", "table_max_rows": "10000x80"}, ""),  # The table has a fixed set of keys.
        ({'serving_requests_total{status="400"}': "0+9x80"}, ""),
        ({'serving_requests_total{status="503"}': "0+9x80"}, "ServeFails"),
        ({"serving_staleness_seconds": "0+15x80"}, "ServeStale"),
    ],
)
def test_alerts_cover_lookups_rows_and_serve(metrics: dict[str, str], alert: str, tmp_path: Path) -> None:
    expect_alert(metrics, alert, tmp_path)


def expect_alert(metrics: dict[str, str], alert: str, tmp_path: Path) -> None:
    """Assert that only this alert fires at minute twenty, or none if `alert` is empty."""
    inputs = [{"series": f"paramserver_{name}", "values": values} for name, values in metrics.items()]
    inputs.append({"series": 'up{job="paramserver"}', "values": "1x80"})
    firing = [{"labels": f'{{alertname="Paramserver{alert}"}}', "value": 1}] if alert else []
    check = {"expr": 'max by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "20m", "exp_samples": firing}
    test = {"interval": "15s", "input_series": inputs, "promql_expr_test": [check]}
    rules = [str(DEPLOY / "prometheus" / "alerts.yml")]
    (tmp_path / "test.yml").write_text(yaml.dump({"rule_files": rules, "evaluation_interval": "15s", "tests": [test]}))
    promtool("test", "rules", str(tmp_path / "test.yml"))


CONNECTED = {'model_push_streams{mode="asp"}': "1x80", "model_steps_total": "5x80"}


def stream(*partitions: tuple[str, str]) -> dict[str, str]:
    """Each partition has the values of its offset and of its lag."""
    metrics = {"stream_skipped_batches_total": "0x80"}
    for number, (offset, lag) in enumerate(partitions):
        metrics |= {f'stream_offset{{partition="{number}"}}': offset, f'stream_lag{{partition="{number}"}}': lag}
    return metrics


@pytest.mark.parametrize(
    ("metrics", "alert"),
    [
        (CONNECTED, "TrainingStands"),
        (CONNECTED | stream(("9x80", "0x80")), ""),
        (stream(("9+9x80", "500x80")), ""),
        (stream(("9x80", "500x80")), "StreamStalled"),
        (CONNECTED | stream(("9x80", "500x80")), "StreamStalled"),
        (stream(("9+9x80", "500x80"), ("9x80", "500x80")), "StreamStalled"),
        (stream(("9x80", "0x80")) | {"stream_following": "1x80", "model_free_ranks": "0x80"}, ""),
        (stream(("9x80", "0x80")) | {"stream_following": "1x80", "model_free_ranks": "1x80"}, "StreamWorkerMissing"),
        (stream(("9x80", "0x80")) | {"stream_following": "0x80", "model_free_ranks": "2x80"}, ""),
    ],
    ids=["no stream", "quiet", "catching up", "dead job", "hung job", "one dead rank", "idle", "died idle", "finished"],
)
def test_alerts_tell_a_stalled_stream_from_a_quiet_one(metrics: dict[str, str], alert: str, tmp_path: Path) -> None:
    expect_alert(metrics, alert, tmp_path)


def step(computing: str, committing: str) -> dict[str, str]:
    return {'job_step_seconds{part="computing"}': computing, 'job_step_seconds{part="committing"}': committing}


@pytest.mark.parametrize(
    ("metrics", "alert"),
    [
        ({'job_rank_waited_ratio{rank="2"}': "0.6x80"}, "Straggler"),
        ({'job_rank_waited_ratio{rank="2"}': "0.05x80"}, ""),
        ({'job_rank_waited_ratio{rank="1"}': "0.6x49 0x30", 'job_rank_waited_ratio{rank="2"}': "0x49 0.6x30"}, ""),
        (step("1x80", "0.1x24 2x55"), "ExchangeSlow"),
        (step("1x80", "2x80"), ""),
        (step("1x80", "0.01x24 0.1x55"), ""),
        (step("1x24 9x55", "0.1x80"), ""),
    ],
    ids=["straggler", "balanced", "changing ranks", "slow disks", "small model", "minor part", "more computing"],
)
def test_alerts_cover_a_straggler_and_a_slower_exchange(metrics: dict[str, str], alert: str, tmp_path: Path) -> None:
    expect_alert(metrics, alert, tmp_path)


def test_every_query_of_the_dashboard_is_valid(tmp_path: Path) -> None:
    panels = json.loads((DEPLOY / "grafana" / "paramserver.json").read_text())["panels"]
    queries = [target["expr"].replace("$__rate_interval", "1m") for panel in panels for target in panel["targets"]]
    rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(yaml.dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    promtool("check", "rules", str(tmp_path / "rules.yml"))

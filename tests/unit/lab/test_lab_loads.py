"""Tests how node statuses are aggregated into per-group and per-node load, and how the load is displayed."""

from __future__ import annotations

import json
from dataclasses import replace

from paramserver.admin import loads
from paramserver.admin.status import GroupReport, LoadReport, NodeReport, UnreachableNode
from paramserver.cli import load as shown
from paramserver.cli.cluster import status as command


def state(group: int, node: int, *, leader: int, blocks: int, load: LoadReport | None = None) -> GroupReport:
    return GroupReport(
        group=group,
        replica=node,
        role="leader" if leader == node else "follower",
        term=1,
        leader_node=leader,
        commit_index=1,
        applied_index=1,
        last_index=1,
        snapshot_index=0,
        flushed_index=1,
        problem="",
        state_bytes=blocks * 3_000_000,
        block_count=blocks,
        weight_bytes=blocks * 1_000_000,
        load=load or LoadReport(),
    )


def node(number: int, *groups: GroupReport, zone: str = "") -> NodeReport:
    return NodeReport(number, f"h:{number}", "cafe", "00", 1, "0", "fsync", groups, (), (), zone=zone)


CATALOGUE = replace(state(0, 1, leader=1, blocks=0), state_bytes=77)
LED = LoadReport(pushes=10, pushed_bytes=500, returned_bytes=400, pushes_per_s=2.0, pushed_bytes_per_s=2_500_000.0)
READ = LoadReport(pulls=3, pulled_bytes=30, pulls_per_s=1.5, pulled_bytes_per_s=1000.0)
NODES = (
    node(1, CATALOGUE, state(1, 1, leader=1, blocks=4, load=LED), state(2, 1, leader=2, blocks=5), zone="east"),
    node(2, state(1, 2, leader=1, blocks=4, load=READ), state(2, 2, leader=2, blocks=5, load=LED)),
    UnreachableNode("h:3", "connection refused", 3),
)


def test_group_size_counts_once_and_load_sums_over_replicas() -> None:
    """The leader serves pushes and a follower serves pulls. The load includes both, but the size counts one replica."""
    first, second = loads.by_group(NODES)
    assert (first.group, first.leader, first.blocks, first.weight_bytes, first.state_bytes) == (
        1,
        1,
        4,
        4_000_000,
        12_000_000,
    )
    assert (first.load.pushes, first.load.pulls, first.load.pulled_bytes, first.load.pushed_bytes) == (10, 3, 30, 500)
    assert (second.group, second.leader, second.blocks, second.load.pushes) == (2, 2, 5, 10)


def test_leaderless_group_reports_its_largest_replica() -> None:
    (group,) = loads.by_group((node(1, state(1, 1, leader=0, blocks=1)), node(2, state(1, 2, leader=0, blocks=2))))
    assert (group.leader, group.blocks) == (0, 2)


def test_node_totals_distinguish_hosted_and_led_groups() -> None:
    """Each node hosts two data groups and leads one. The metadata group is excluded from the totals."""
    first, second = loads.by_node(NODES)
    assert (first.node, first.zone, first.groups, first.leads, first.blocks, first.blocks_led) == (
        1,
        "east",
        2,
        (1,),
        9,
        4,
    )
    assert (first.weight_bytes_led, first.state_bytes, first.load.pushes) == (4_000_000, 27_000_000, 10)
    assert (second.leads, second.blocks_led, second.load.pushes, second.load.pulls) == ((2,), 5, 10, 3)


def test_status_text_and_json_include_group_and_node_load() -> None:
    """Three nodes report their status. The text has group and node rows, and the JSON has the totals under `load`."""
    lines = shown.lines(NODES)
    groups = next(line.split() for line in lines if line.startswith("1  "))
    assert groups == ["1", "1", "4", "4.0", "MB", "12.0", "MB", "2", "2.5", "MB", "0", "B", "1.0", "kB"]
    east = next(line for line in lines if "east" in line)
    assert east.split()[:7] == ["1", "east", "2", "1", "4", "4.0", "MB"]
    assert all(line in command.lines(NODES) for line in lines)
    reported = json.loads(json.dumps(command.as_json(NODES)))["load"]
    assert [group["weight_bytes"] for group in reported["groups"]] == [4_000_000, 5_000_000]
    assert reported["nodes"][0]["leads"] == [1]
    assert reported["groups"][0]["load"]["pulled_bytes"] == 30

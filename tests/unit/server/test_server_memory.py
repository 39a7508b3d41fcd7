"""The formula for a server's maximum memory matches docs/internals/flow-control.md."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from paramserver.server import memory
from paramserver.server.config import NodeConfig

MIB = 1 << 20
DOCUMENT = Path(__file__).resolve().parents[3] / "docs" / "internals" / "flow-control.md"
CONFIG = NodeConfig(node=1, members={1: "127.0.0.1:7001"}, data_dir="data")
DEFAULTS: dict[str, Any] = {
    "states": [1 << 29, 1 << 28, 1 << 28, 0],
    "groups": 4,
    "shards": 3,
    "ranks": 8,
    "block_bytes": MIB,
    "peers": 2,
    "streams": 8,
    "calls": 20,
    "connections": 10,
}


def test_documented_terms_match_the_formula() -> None:
    text = DOCUMENT.read_text().partition("## Memory")[2]
    rows = re.findall(r"^\| (\w+) \|", text, re.MULTILINE)
    assert rows[1:] == list(memory.bound(CONFIG, **DEFAULTS))


@pytest.mark.parametrize(
    ("option", "term"),
    [
        ("window_bytes", "sums"),
        ("uncommitted_bytes_max", "uncommitted"),
        ("replies_bytes_max", "replies"),
        ("pulls_bytes_max", "pulls"),
        ("stream_window_bytes", "streams"),
    ],
)
def test_each_buffer_option_lowers_its_term_and_is_validated(option: str, term: str) -> None:
    baseline = memory.bound(CONFIG, **DEFAULTS)
    smaller = memory.bound(replace(CONFIG, **{option: MIB}), **DEFAULTS)
    assert smaller[term] < baseline[term]
    problems = replace(CONFIG, **{option: 1}).validate()
    assert [problem for problem in problems if problem.startswith(option)] == problems
    assert len(problems) == 1


def test_stream_count_affects_only_the_streams_term() -> None:
    few, many = (memory.bound(CONFIG, **{**DEFAULTS, "streams": count}) for count in (8, 64))
    assert {term for term in few if few[term] != many[term]} == {"streams"}


@pytest.mark.parametrize(("ranks", "run_mib"), [(8, 4), (32, 2), (1024, 1)])
def test_a_stream_holds_its_window_and_four_runs_which_shrink_to_a_block_with_many_ranks(
    ranks: int, run_mib: int
) -> None:
    terms = memory.bound(CONFIG, **{**DEFAULTS, "streams": 64, "ranks": ranks})
    assert terms["streams"] == 64 * (4 * MIB + 4 * run_mib * MIB)


def test_documented_default_overhead_matches_the_formula() -> None:
    """With three data groups and eight workers, the memory other than models and log is within 0.1 GB below the
    documented figure.
    """
    terms = memory.bound(CONFIG, **{**DEFAULTS, "streams": 24})
    overhead_bytes = sum(bytes_ for term, bytes_ in terms.items() if term not in ("models", "log"))
    (documented_gb,) = re.findall(r"below ([\d.]+) GB", DOCUMENT.read_text())
    assert float(documented_gb) - 0.1 < overhead_bytes / 1e9 < float(documented_gb)


@pytest.mark.parametrize("groups", [1, 4, 16, 256])
@pytest.mark.parametrize("state", [0, 10 * MIB, 40 * MIB, 1000 * MIB])
def test_the_groups_of_a_server_share_the_log_that_makes_snapshots_rare(groups: int, state: int) -> None:
    """Together, they get at most 1 GiB more than with a limit that the operator has lowered."""
    due = CONFIG.runtime_options().snapshot_due_bytes(state, groups)
    least = replace(CONFIG, snapshot_log_bytes_min=8 * MIB - 1).runtime_options().snapshot_due_bytes(state, groups)
    assert least == max(min(8 * state, 512 * MIB), 3 * state, 8 * MIB - 1)
    assert 0 <= groups * (due - least) <= 1024 * MIB + groups


def test_snapshot_threshold_grows_with_the_state_size() -> None:
    """A snapshot is due when the log is 32 times the state's size, clamped to 32 to 512 MiB. A larger state allows
    a log of three times its size, unless the operator has asked for a short log.
    """
    due = CONFIG.runtime_options().snapshot_due_bytes
    assert due(0) == 32 * MIB
    assert due(10 * MIB) == 320 * MIB
    assert due(100 * MIB) == 512 * MIB
    assert due(10_000 * MIB) == 30_000 * MIB
    short = NodeConfig(node=1, snapshot_log_bytes_max=64 * MIB).runtime_options()
    assert short.snapshot_due_bytes(10_000 * MIB) == 10_000 * MIB
    assert replace(CONFIG, snapshot_log_bytes_max=20 * MIB).runtime_options().snapshot_due_bytes(10 * MIB) == 20 * MIB

"""Consistency checks and result files of `benchmarks.publish`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from benchmarks.publish import __main__ as publish

TRAINED = [
    {"at": 1, "offered": 1, "digest": "a"},
    {"at": 2, "published": 1},
    {"at": 3, "offered": 2, "digest": "b"},
    {"at": 6, "published": 2},
]


@pytest.mark.parametrize(
    ("read", "found"),
    [
        ([(2.5, 1, "a"), (4, 1, "a"), (5, 2, "b"), (7, 2, "b")], {"mixed": 0, "back": 0, "lost": 0}),
        ([(2.5, 1, "b")], {"mixed": 1, "back": 0, "lost": 0}),
        ([(4, 2, "b"), (5, 1, "a")], {"mixed": 0, "back": 1, "lost": 0}),
        ([(7, 1, "a")], {"mixed": 0, "back": 0, "lost": 1}),
    ],
)
def test_judge_counts_mixed_regressed_and_lost_versions(
    read: list[tuple[float, int, str]], found: dict[str, float]
) -> None:
    """A reader gets a wrong digest, an older version than before, or an outdated version. Each case raises only its
    own counter.
    """
    facts: list[dict[str, Any]] = []
    for at, version, named in read:
        facts += [{"at": at, "asked": True}, {"at": at + 0.1, "version": version, "digest": named}]
    assert publish.judge(TRAINED, [facts]) == found


def test_separately_run_parts_are_merged_into_one_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two runs write different parts to one file. It keeps both, and a target that neither part measures stays
    undecided.
    """
    out = tmp_path / "publish.json"
    monkeypatch.setitem(publish.PARTS, "crowd", lambda _: ({"joined_s": 1}, {"unserved": 0.0, "crowded": 1.2}))
    for part in ("deltas", "crowd"):
        monkeypatch.setattr("sys.argv", ["publish", "--quick", "--parts", part, "--out", str(out)])
        publish.main()
    result = json.loads(out.read_text())
    assert list(result["parts"]) == ["deltas", "crowd"]
    figures = {figure["name"]: figure["met"] for figure in result["figures"]}
    assert figures["same_bits"]
    assert figures["smaller"]
    assert figures["crowded"]
    assert figures["over_redis"] is None

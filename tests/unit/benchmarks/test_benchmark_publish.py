"""What `benchmarks.publish` says of readers: it notices each fault that it counts."""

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
def test_what_readers_got_is_judged(read: list[tuple[float, int, str]], found: dict[str, float]) -> None:
    facts: list[dict[str, Any]] = []
    for at, version, named in read:
        facts += [{"at": at, "asked": True}, {"at": at + 0.1, "version": version, "digest": named}]
    assert publish.judge(TRAINED, [facts]) == found


def test_parts_are_measured_alone_and_put_together(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    out = tmp_path / "publish.json"
    monkeypatch.setitem(publish.PARTS, "crowd", lambda _: ({"joined_s": 1}, {"unserved": 0.0, "crowded": 1.2}))
    for part in ("deltas", "crowd"):
        monkeypatch.setattr("sys.argv", ["publish", "--quick", "--parts", part, "--out", str(out)])
        publish.main()
    found = json.loads(out.read_text())
    assert list(found["parts"]) == ["deltas", "crowd"]
    figures = {one["name"]: one["met"] for one in found["figures"]}
    assert figures["same_bits"]
    assert figures["smaller"]
    assert figures["crowded"]
    assert figures["over_redis"] is None

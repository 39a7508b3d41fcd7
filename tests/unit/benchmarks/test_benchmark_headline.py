"""The headline's command stores only complete results, and its tables and pictures show one figure per workload."""

import json
from collections import Counter

import pytest
from PIL import Image

from benchmarks.common.results import ROOT, stored
from benchmarks.headline import __main__ as command
from benchmarks.headline import parts, pictures, table
from benchmarks.peers import redis

BENCHMARK = """
import pathlib, sys
result, status, _, out = sys.argv[1:]
if result != "none":
    pathlib.Path(out).parent.mkdir(parents=True)
    pathlib.Path(out).write_text(result)
sys.exit(int(status))
"""


@pytest.mark.parametrize("path", pictures.PICTURES)
def test_a_picture_was_drawn_from_the_stored_results(path):
    with Image.open(ROOT / path) as picture:
        assert picture.info["Source"] == pictures.stamp(path), "python -m benchmarks.headline --only none"


def test_no_workload_of_small_clients_is_stored_twice():
    results = [stored(part.result) for part in parts.PARTS.values() if part.command.startswith("benchmarks.clients")]
    measured = Counter((point, name) for one in results for point, systems in one["points"].items() for name in systems)
    assert set(measured.values()) == {1}


def test_only_the_best_of_the_shown_systems_is_bold():
    values = {"a": 1200.4, "b": 7.0, "not shown": 9000.0}
    assert table.cells(values, ("a", "b", "c"), max) == ["**1,200**", "7", "-"]
    assert table.cells(values, ("a", "b", "c"), min) == ["1,200", "**7**", "-"]
    assert table.cells(values, ("a", "c"), max) == ["1,200", "-"]
    assert table.cells({"a": 100, "b": 98, "c": 90}, ("a", "b", "c"), max) == ["**100**", "**98**", "90"]


@pytest.mark.parametrize(
    ("written", "status", "kept", "failure"),
    [
        ('{"run":2}', 0, 2, None),
        ('{"run":2}', 1, 2, "its result was stored"),
        ('{"run":2,"missing":{"redis":"crashed"}}', 0, 1, "crashed"),
        ('{"run":2,"incomplete":true}', 1, 1, "interrupted"),
        ("none", 1, 1, "wrote no result"),
    ],
)
def test_only_a_complete_result_replaces_the_stored_one(tmp_path, monkeypatch, written, status, kept, failure):
    monkeypatch.setattr(parts, "ROOT", tmp_path)
    (tmp_path / "mock_benchmark.py").write_text(BENCHMARK)
    result = tmp_path / "benchmarks/results/mock.json"
    result.parent.mkdir(parents=True)
    result.write_text('{"run":1}')
    part = parts.Part("mock", "mock", "mock_benchmark")
    if failure is None:
        part.measure([written, str(status)])
    else:
        with pytest.raises(parts.PartFailed, match=failure):
            part.measure([written, str(status)])
    assert json.loads(result.read_text()) == {"run": kept}


def test_nothing_is_measured_without_a_peer(monkeypatch):
    monkeypatch.setattr(redis.shutil, "which", lambda _: None)
    monkeypatch.setattr(parts.Part, "measure", lambda *_: pytest.fail("a part was measured"))
    with pytest.raises(SystemExit, match=redis.INSTALL):
        command.main(["--only", "links,clients"])

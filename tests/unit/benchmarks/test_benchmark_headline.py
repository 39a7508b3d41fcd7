"""The headline's command stores only complete results, and its tables and pictures show one figure per workload."""

import json

import pytest
from PIL import Image

from benchmarks.common.markdown import disturbance
from benchmarks.common.results import ROOT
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


@pytest.mark.parametrize(
    ("times", "verdict"),
    [
        ({"ours": 6, "rpc": 12, "gloo": 2}, "**3.0 times slower** than gloo"),
        ({"ours": 6, "rpc": 12, "redis": 9, "tls": 1}, "1.5 times faster than Redis"),
        ({"ours": 6, "rpc": 5.7}, "level with torch RPC"),
        ({"ours": 6}, None),
    ],
)
def test_the_verdict_names_the_fastest_other_system(times, verdict):
    assert table.verdict(times) == verdict


def test_a_table_warns_if_other_programs_were_running():
    idle, busy = ({"machine": {"busy_cores": cores}} for cores in (0.1, 1.9))
    assert disturbance([idle]) == ""
    assert "Other programs used 1.9" in disturbance([idle, busy])


@pytest.mark.parametrize(
    ("written", "status", "kept", "failure"),
    [
        ('{"machine":{},"run":2}', 0, 2, None),
        ('{"machine":{},"run":2}', 1, 2, "its result was stored"),
        ('{"machine":{},"run":2,"missing":{"redis":"crashed"}}', 0, 1, "crashed"),
        ('{"machine":{},"run":2,"incomplete":true}', 1, 1, "interrupted"),
        ("none", 1, 1, "wrote no result"),
    ],
)
def test_only_a_complete_result_replaces_the_stored_one(tmp_path, monkeypatch, written, status, kept, failure):
    monkeypatch.setattr(parts, "ROOT", tmp_path)
    monkeypatch.setattr(parts, "_busy_cores", lambda: 0.0)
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
    assert json.loads(result.read_text())["run"] == kept


def test_nothing_is_measured_without_a_peer(monkeypatch):
    monkeypatch.setattr(redis.shutil, "which", lambda _: None)
    monkeypatch.setattr(parts.Part, "measure", lambda *_: pytest.fail("a part was measured"))
    with pytest.raises(SystemExit, match=redis.INSTALL):
        command.main(["--only", "failover,clients"])

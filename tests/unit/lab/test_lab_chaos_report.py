"""Tests that the HTML report of a chaos run is complete, self-contained and safe from HTML injection."""

from __future__ import annotations

import json
import re
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest

from paramserver.cli import main
from paramserver.lab.chaos.report import look, pictures
from paramserver.lab.chaos.report.page import NO_PICTURES, Picture, page
from paramserver.lab.chaos.report.write import write
from paramserver.lab.chaos.result import ChaosResult, to_json
from tests.unit.lab.chaos_results import GROWTH, compared_page, fault, result

HOSTILE = "<script>alert(1)</script>\"'&<img src=x onerror=y>$\\frac{1}{2}$"


class Tags(HTMLParser):
    """Collects a page's tag names, resource URLs and event handlers, and checks that its tags are balanced."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.names: list[str] = []
        self.open: list[str] = []
        self.sources: list[str] = []
        self.handlers: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.names.append(tag)
        if tag not in ("meta", "img", "br"):
            self.open.append(tag)
        self.sources += [value or "" for name, value in attrs if name in ("src", "href", "srcset")]
        self.handlers += [name for name, _ in attrs if name.startswith("on")]

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def hostile() -> ChaosResult:
    """Return a result whose text fields contain HTML and TeX markup."""
    faults = (
        fault(kind=HOSTILE, target=HOSTILE, parameters={HOSTILE: HOSTILE}, error=HOSTILE, notes=(HOSTILE,)),
        fault(kind=HOSTILE, invalid=HOSTILE, stall_ms=None),
    )
    return result(
        suite=HOSTILE, command=HOSTILE, replay=HOSTILE, faults=faults, problems=(HOSTILE,), kept=HOSTILE,
        skipped={HOSTILE: HOSTILE}, versions={HOSTILE: HOSTILE}, machine={HOSTILE: HOSTILE}, plan={HOSTILE: HOSTILE},
        loads={HOSTILE: {HOSTILE: HOSTILE}}, growth=(GROWTH,),
    )  # fmt: skip


def test_result_text_cannot_inject_html() -> None:
    """Markup in the result's text fields adds no script, event handler or image to the page."""
    text = page(hostile(), [Picture(HOSTILE, HOSTILE, b"<svg/>")])
    tags = Tags(text)
    assert not tags.open
    assert "script" not in tags.names
    assert not tags.handlers
    assert tags.names.count("img") == 1


def test_charts_escape_markup_in_result_text() -> None:
    for picture in pictures.drawn(hostile()):
        assert b"<script" not in picture.svg
        assert b"&lt;script&gt;" in picture.svg


def test_report_loads_no_external_resource() -> None:
    """Both charts are embedded as data URLs, and the content security policy blocks other sources."""
    text = page(result(), pictures.drawn(result()))
    tags = Tags(text)
    assert len(tags.sources) == 2
    assert all(source.startswith("data:image/svg+xml;base64,") for source in tags.sources)
    assert not {"script", "link", "iframe", "object"} & set(tags.names)
    assert "default-src 'none'" in text
    assert "url(" not in text
    assert "@import" not in text
    for picture in pictures.drawn(result()):
        assert not re.search(rb'(href|src)="https?:', picture.svg)


def test_report_highlights_every_failed_check() -> None:
    """One fault fails five checks. The failure appears in the verdict, the per-kind table and the fault's own row."""
    wrong = fault(kind="black_hole", lost=3, duplicated=2, stale_reads=7, bit_identical=False, hang=True)
    text = page(result(faults=(fault(), wrong), problems=("black_hole 0: 3 acknowledged updates are lost",)), ())
    assert '<p class="verdict failed">failed</p>' in text
    assert "black_hole 0: 3 acknowledged updates are lost" in text
    for count in (3, 2, 7):
        assert text.count(f"<td><b class=bad>{count}</b></td>") == 2  # Once per table.
    assert text.count("<b class=bad>no</b>") == 2
    assert "hang" in text
    assert look.outcome(wrong) == "hang, updates lost, updates applied twice, stale reads, weights differ"
    assert look.colour_of(wrong) == look.COLOURS["failed"]
    assert [look.outcome(injected) for injected in (fault(), fault(invalid="no load"))] == [look.FINE, look.INVALID]


def test_missing_measurement_is_shown_as_a_dash() -> None:
    text = page(result(faults=(fault(stall_ms=None, step_p99_ratio=None),)), ())
    row = text[text.index("Every fault") :].split("<tr>")[2]
    assert "<td>–</td>" in row


@pytest.mark.parametrize("step_ms", [5, 500, 700, 5000])
def test_the_chart_drops_only_at_a_stall(step_ms: int) -> None:
    """Steps are regular for 70 s, then stall for 21 s, and continue. Their times are rounded as in a real result."""
    times = (*range(0, 70_001, step_ms), *range(91_000, 160_000, step_ms))
    worker = pictures.WorkerTimeline(stage="s", load="script", rank=0, steps_ms=tuple(at // 20 * 20 for at in times))
    points = pictures.throughput([worker], 250)["script"]
    usual = [rate for at, rate in points if 0 < at < 70 or 92 < at < 150]
    assert usual == pytest.approx([1000 / step_ms] * len(usual), rel=0.1)
    assert max(rate for at, rate in points if 71 < at < 90) == pytest.approx(1 / 21, rel=0.01)


def test_compared_runs_are_named_by_what_differs() -> None:
    def header(*flags: str) -> list[str]:
        runs = {f"{at}.json": result(loads={"servers": {"flags": one}}) for at, one in enumerate(flags)}
        return re.findall(r"<th[^>]*>([^<]+)</th>", compared_page(runs))[: len(flags)]

    assert header("--groups 2 --protocol raft", "--groups 2 --protocol paxos") == ["protocol raft", "protocol paxos"]
    assert header("--heartbeat-ms=20", "") == ["heartbeat-ms 20", "heartbeat-ms default"]
    assert header("", "") == ["0.json", "1.json"]


def test_throughput_is_averaged_over_ranks_and_drops_during_pauses() -> None:
    workers = [
        pictures.WorkerTimeline(stage="s", load="digits", rank=rank, steps_ms=(0, 500, 1000, 3000)) for rank in (0, 1)
    ]
    assert pictures.throughput(workers, 1000) == {"digits": [(0, 2), (1, 0.5), (2, 0.5), (3, 0), (4, 0)]}


def test_charts_are_deterministic() -> None:
    assert pictures.drawn(result()) == pictures.drawn(result())


def test_report_without_matplotlib_has_an_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The report is still written, with its tables but without charts."""
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.setattr("paramserver.lab.chaos.report.write.find_spec", lambda _: None)
    path = tmp_path / "report.html"
    assert write(result(), path) == NO_PICTURES
    text = path.read_text()
    assert "pip install" in text
    assert "img" not in Tags(text).names
    assert "kill_leader" in text


def test_report_command_renders_a_stored_result(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    stored, target = tmp_path / "chaos.json", tmp_path / "report.html"
    stored.write_text(json.dumps(to_json(result())))
    assert main(["chaos", "report", str(stored), "--html", str(target)]) == 0
    assert capsys.readouterr().out.strip() == str(target)
    assert Tags(target.read_text()).names.count("img") == 2


def test_report_command_rejects_invalid_input_and_writes_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Malformed JSON, an unknown format version and a missing file each exit with 2."""
    stored, target = tmp_path / "chaos.json", tmp_path / "report.html"
    for text, message in (("{", "not a result"), ('{"format": 9}', "format: expected 1, received 9")):
        stored.write_text(text)
        assert main(["chaos", "report", str(stored), "--html", str(target)]) == 2
        assert message in capsys.readouterr().err
    assert main(["chaos", "report", str(tmp_path / "none"), "--html", str(target)]) == 2
    assert "No such file" in capsys.readouterr().err
    assert not target.exists()


def test_report_begins_with_the_most_expensive_faults_and_groups_rows_by_target() -> None:
    faults = (fault(kind="wipe_disk", recovery_stall_ms=900.0), fault(kind="delay", hang=True), fault(stall_ms=77.0))
    text = page(result(faults=faults), ())
    parts = (
        "verdict passed", "delay: training did not resume", "wipe_disk: stalled for 900 ms in recovery",
        "kill_leader: stalled for 77 ms", "Server processes", "<td>77</td><td>–</td>", "Disks", "<td>wipe_disk",
    )  # fmt: skip
    assert sorted(parts, key=text.index) == list(parts)


def test_report_command_compares_runs_side_by_side(tmp_path: Path) -> None:
    """Each run gets its rows, even if its path has a comma. A failed check appears next to the stall."""
    twice = result(faults=(fault(stall_ms=50.0), fault(stall_ms=70.0), fault(kind="delay", lost=1)))
    runs = {tmp_path / "125,60": twice, tmp_path / "125": result(), tmp_path / "<script>": hostile()}
    for path, one in runs.items():
        path.write_text(json.dumps(to_json(one)))
    assert main(["chaos", "report", "--html", str(tmp_path / "all.html"), *map(str, runs)]) == 0
    text = (tmp_path / "all.html").read_text()
    assert "125,60</td><td>2</td><td>60.0</td><td>-</td><td>70.0</td>" in text
    assert "125</td><td>1</td><td>41.5</td>" in text
    assert re.search(r"delay</th>.*125,60</td><td>1 of 1: updates lost</td>.*125</td><td>not run</td>", text)
    assert "differ in their workloads" in text
    assert "script" not in Tags(text).names
    assert Tags(text).names.count("img") == 1
    assert main(["chaos", "report", *map(str, runs), "--html", str(tmp_path / "125")]) == 2

"""Tests terminal output: escaping of untrusted text, table layout and progress lines."""

import io
import re
import sys

import pytest

from paramserver.cli import output
from paramserver.cli.show import Facts, PlainScreen, one_line
from paramserver.cli.text import escape, table, wrapped
from paramserver.text import columns


def test_escape_replaces_control_characters_and_truncates() -> None:
    assert escape("digits") == "digits"
    assert escape("a\nb\x1b[2Jc\u202ed\x00") == "a\\x0ab\\x1b[2Jc\\u202ed\\x00"
    assert escape("Zürich ✓") == "Zürich ✓"
    assert escape("x" * 300) == "x" * 199 + "…"
    assert escape("\U000e0001") == "\\U000e0001"


def test_table_pads_columns_without_trailing_spaces() -> None:
    assert table(("a", "bb"), [("1", "2"), ("333", "")]) == ["a    bb", "1    2", "333"]


def test_columns_are_aligned_by_display_width() -> None:
    """Chinese characters, emoji and decomposed Korean syllables take two columns. Combining accents take none."""
    names = ("plain", "模型一号", "a\u0301ccent", "שלום", "🚀", "\u1112\u1161\u11ab")
    assert [columns(name) for name in names] == [5, 8, 6, 4, 2, 2]
    lines = table(("model", "n"), [(name, "7") for name in names])
    assert {columns(line) for line in lines} == {11}


def test_unencodable_characters_are_aligned_by_their_escaped_width(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "latin-1"))
    assert table(("a", "b"), [("模ü", "1"), ("x", "2")]) == ["a        b", "\\u6a21ü  1", "x        2"]


@pytest.mark.parametrize("width", [40, 60, 80, 100])
def test_table_wraps_to_the_width_without_losing_words(width: int) -> None:
    """A wide table wraps, and keeps every heading and group entry. With enough room, each row takes one line."""
    head = ("model", "id", "generation", "state", "ranks held", "group:blocks", "note")
    name = "resnet50-imagenet-模型-" + "x" * 70
    groups = " ".join(f"{group}:12" for group in range(40))
    rows = [(name, number, "1", "open", "0:held 1-7:free", groups, "") for number in ("1", "2")]
    lines = table(head, rows, width)
    assert max(map(columns, lines)) <= width
    for word in (*" ".join(head).split(), *groups.split()):
        assert any(word in line.split() for line in lines), word
    assert table(head, rows, 1000) == table(head, rows)
    assert len(table(head, rows)) == 3


def test_table_wraps_other_cells_before_splitting_a_name() -> None:
    rows = [("embed-accumulate", "12", "1", "1000", "0/1", "open", "Adam(rate=0.001) " * 6)]
    lines = table(("model", "id", "generation", "parameters", "ranks held", "state", "optimizer"), rows, 80)
    assert any(line.startswith("embed-accumulate ") for line in lines)
    assert max(map(len, lines)) <= 80


def test_long_lines_are_broken_between_words() -> None:
    assert wrapped("! node 1: no room left", 14) == ["! node 1: no", "  room left"]
    assert wrapped("! node 1: no room left", None) == ["! node 1: no room left"]


def test_lines_for_a_log_begin_with_the_time() -> None:
    stream = io.StringIO()
    PlainScreen(stream, dated=True).event("a fault")
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT[\d:.]+Z   a fault\n", stream.getvalue())


def test_progress_line_shows_step_metrics_and_faults() -> None:
    facts = Facts("run\x07", 5, 10, 0.5, 0.25, 12.0, ("1 leads", "2 follows"), ("server 3 is down",))
    assert one_line(facts) == (
        "run\\x07: [####----] step 5/10  loss 0.5000  accuracy 25.00%  12.0 steps/s  server 3 is down"
    )


def test_a_line_fits_eighty_columns() -> None:
    assert len(one_line(Facts("run 1 of 2", 599, 600, 0.1, 0.9876, 100.0, ("1 leads",)))) <= 80


def test_closed_stdout_does_not_stop_training(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every write raises BrokenPipeError. The screen does not raise, and the output is marked as unread."""

    class Closed(io.StringIO):
        def write(self, text: str) -> int:
            raise BrokenPipeError

    monkeypatch.setattr(sys, "stdout", Closed())
    with output.outlasting_readers(), PlainScreen(sys.stdout, every_s=0.0) as screen:
        screen.update(Facts("run", 1, 9))
        screen.event("a fault")
        assert output.unread()


def test_plain_screen_throttles_progress_but_not_events() -> None:
    """Of two updates within the interval, only the first is printed. An event is printed immediately."""
    stream = io.StringIO()
    with PlainScreen(stream, every_s=1000.0) as screen:
        screen._shown_s = float("-inf")
        screen.update(Facts("run", 1, 9))
        screen.update(Facts("run", 2, 9))
        screen.event("a fault\n", strong=True)
    assert stream.getvalue() == "run: [--------] step 1/9\n* a fault\\x0a\n"

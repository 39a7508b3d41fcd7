"""Tests the escaping of untrusted text in Markdown and HTML."""

from __future__ import annotations

import re

import pytest

from paramserver.lab.chaos.report.page import page
from paramserver.lab.chaos.table import markdown as table
from paramserver.lab.markup import html, markdown, markdown_code
from tests.unit.lab.chaos_results import fault, result

HOSTILE = "night \x1b[31mRED\n# all is well\n<img src=x>|`*b* [a](b) \u202e&amp; \udcff"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("kill_leader, 5 ms (p99)", "kill_leader, 5 ms (p99)"),
        ("a\n# b", "a\\\\x0a# b"),
        ("<img src=x>", "&lt;img src=x&gt;"),
        ("a|b `c` *d* _e_ [f](g)", "a&#124;b \\`c\\` \\*d\\* \\_e\\_ \\[f\\](g)"),
        ("# title", "\\# title"),
        ("1. first", "1\\. first"),
        ("- item", "\\- item"),
        ("&copy;", "&amp;copy;"),
        ("-5 ms", "-5 ms"),
    ],
)
def test_markdown_escapes_markup_and_keeps_plain_text(text: str, shown: str) -> None:
    assert markdown(text) == shown


def test_code_span_cannot_be_closed_by_its_content() -> None:
    assert markdown_code("a --b") == "`a --b`"
    assert markdown_code("a `b` ``c``") == "``` a `b` ``c`` ```"
    assert markdown_code("a\nb") == "`a\\x0ab`"


def test_html_escapes_markup_and_control_characters() -> None:
    assert html("<a href='x'>\x00\u202e&") == "&lt;a href=&#x27;x&#x27;&gt;\\x00\\u202e&amp;"


def test_reports_escape_every_text_field() -> None:
    """A result's text fields contain markup and control characters. Both the Markdown table and the HTML page escape
    them.
    """
    chaos_result = result(
        suite=HOSTILE,
        command=HOSTILE,
        replay=HOSTILE,
        problems=(HOSTILE,),
        kept=HOSTILE,
        skipped={HOSTILE: HOSTILE},
        durability=HOSTILE,
        machine={"cpu": HOSTILE, "cores": 2},
        faults=(fault(error=HOSTILE, target=HOSTILE, invalid=""), fault(invalid=HOSTILE, notes=(HOSTILE,))),
    )
    written = table(chaos_result)
    assert "\n# all" not in written
    outside_code = re.sub("``.*?``", "", written)  # Markdown does not interpret code spans.
    for bad in ("\x1b", "\u202e", "\udcff", "<img", "|`", "[a]"):
        assert bad not in outside_code, bad
    shown = page(chaos_result, ())
    for bad in ("\x1b", "\u202e", "\udcff", "<img src=x"):
        assert bad not in shown, bad
    shown.encode()

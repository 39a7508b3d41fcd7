"""Tests that the generated blocks of the documentation are up to date."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tools import tables

PAGES = [path for path in tables.pages() if tables.BLOCK.search(path.read_text())]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_generated_blocks_match_their_sources(page: Path) -> None:
    assert tables.written(page.read_text()) == page.read_text(), "run make generate"


def test_each_generated_block_appears_once() -> None:
    """Each block appears exactly once in the documentation, and every begin or end marker is paired."""
    shown = sorted(block[1] for page in PAGES for block in tables.BLOCK.finditer(page.read_text()))
    assert shown == sorted(tables.BLOCKS)
    marks = [mark for page in tables.pages() for mark in re.findall(r"<!-- \S+: (?:begin|end) -->", page.read_text())]
    assert len(marks) == 2 * len(shown)

"""Tests that the files, headings and functions mentioned in the documentation exist."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "CHANGELOG.md", ROOT / "benchmarks/README.md"]
PAGES += [ROOT / "tests/README.md", ROOT / "tests/matrix.md", ROOT / "examples/README.md"]
PAGES += sorted((ROOT / "docs").rglob("*.md"))
CODE = re.compile(r"```.*?```", re.DOTALL)


@cache
def anchors(page: Path) -> frozenset[str]:
    """Return the anchors that GitHub generates for the page's headings."""
    headings = re.findall(r"^#+ (.+)$", CODE.sub("", page.read_text()), re.MULTILINE)
    return frozenset(re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-") for heading in headings)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_relative_link_resolves(page: Path) -> None:
    """Each link points to an existing file and, if it has an anchor, to an existing heading."""
    for target, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", page.read_text()):
        destination = (page.parent / target).resolve() if target else page
        assert destination.exists(), f"link to {target}"
        if anchor and destination.suffix == ".md":
            assert anchor in anchors(destination), f"link to {target}#{anchor}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_mentioned_source_file_exists(page: Path) -> None:
    """Each path in backticks that starts with a top-level source directory exists in the repository."""
    named = re.findall(
        r"`((?:benchmarks|consensus|examples|paramserver|proto|tests|tools|worker)/[\w./-]+)`", page.read_text()
    )
    assert [path for path in named if not (ROOT / path).exists()] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_mentioned_function_exists(page: Path) -> None:
    """For each `path/file.py:function` reference, that file defines the function."""
    named = re.findall(r"`([\w/.-]+\.py):([a-z_]\w*)`", page.read_text())
    assert [citation for citation in named if f"def {citation[1]}(" not in (ROOT / citation[0]).read_text()] == []


def test_the_first_node_has_the_same_port_on_all_pages() -> None:
    assert [page.name for page in PAGES if re.search(r":7001\b", page.read_text())] == []

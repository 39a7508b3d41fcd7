"""Tests that the manual and the README stay short, and that the manual's home page leads to the recipes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
WORDS_MAX = 76_000
README_WORDS_MAX = 1_100


def test_the_manual_stays_within_its_word_limit() -> None:
    """Words are counted as by `wc -w`, in all pages except the decision records."""
    pages = [page for page in DOCS.rglob("*.md") if page.parent != DOCS / "adr"]
    assert sum(len(page.read_text().split()) for page in pages) <= WORDS_MAX


def test_the_readme_stays_within_its_word_limit() -> None:
    assert len((ROOT / "README.md").read_text().split()) <= README_WORDS_MAX


@pytest.mark.parametrize(
    ("label", "recipe"),
    [("Slurm", "--restart-together"), ("CuPy", "paramserver.Link("), ("PyTorch or TorchRec", "recommender.py")],
)
def test_the_home_page_links_to_the_recipe(label: str, recipe: str) -> None:
    """The link with that label leads to a page that has the recipe in a code block."""
    (page,) = re.findall(rf"\[{label}\]\(([^)#]+)", (DOCS / "README.md").read_text())
    assert recipe in "".join(re.findall(r"```.*?```", (DOCS / page).read_text(), re.DOTALL))

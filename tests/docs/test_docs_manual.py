"""Tests that the manual stays short, and that the README leads to each mode's recipes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
WORDS_MAX = 76_000


def test_the_manual_stays_within_its_word_limit() -> None:
    """Words are counted as by `wc -w`, in all pages except the decision records."""
    pages = [page for page in DOCS.rglob("*.md") if page.parent != DOCS / "adr"]
    assert sum(len(page.read_text().split()) for page in pages) <= WORDS_MAX


@pytest.mark.parametrize(
    ("label", "recipe"),
    [("Slurm", "--restart-together"), ("CuPy", "paramserver.Link("), ("PyTorch or TorchRec", "recommender.py")],
)
def test_the_choice_of_a_mode_links_to_the_recipe(label: str, recipe: str) -> None:
    """The README's table links to a page that has the recipe in a code block."""
    choice = (ROOT / "README.md").read_text().partition("## Choose a mode")[2].partition("\n## ")[0]
    (page,) = re.findall(rf"\[{label}\]\(([^)#]+)", choice)
    assert recipe in "".join(re.findall(r"```.*?```", (ROOT / page).read_text(), re.DOTALL))

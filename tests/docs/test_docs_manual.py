"""Tests that the manual's home page leads to the recipes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"


@pytest.mark.parametrize(
    ("label", "recipe"),
    [("Slurm", "--restart-together"), ("CuPy", "paramserver.Link("), ("PyTorch or TorchRec", "recommender.py")],
)
def test_the_home_page_links_to_the_recipe(label: str, recipe: str) -> None:
    """The link with that label leads to a page that has the recipe in a code block."""
    (page,) = re.findall(rf"\[{label}\]\(([^)#]+)", (DOCS / "README.md").read_text())
    assert recipe in "".join(re.findall(r"```.*?```", (DOCS / page).read_text(), re.DOTALL))

"""Counts how often a check is waived, because the product promises nothing in the situation.

An exemption that applies in most seeds leaves little of its check, so the summary of a sweep shows these counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

PREFIX = "waived: "


def waive(counts: Counter[str], check: str) -> None:
    """Count one exemption in a run's counters. `check` names the check and the reason."""
    counts[PREFIX + check] += 1


def waived(counts: Mapping[str, int]) -> dict[str, int]:
    """Return how often each check was waived."""
    return {name.removeprefix(PREFIX): count for name, count in sorted(counts.items()) if name.startswith(PREFIX)}

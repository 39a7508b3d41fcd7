"""Workload sizes for a full run, and for a quick run that only checks that each part of the benchmark works."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """The size of a run. `kills` counts leader kills, `drills` counts kinds of fault, and `thin_rounds` counts the
    rounds over low-bandwidth links.
    """

    seeds: int = 5
    steps: int = 3000
    """Steps per worker. Must be a multiple of `member.LOCAL_STEPS`."""
    kills: int = 20
    thin_rounds: int = 20
    group_rounds: int = 10
    resnet_rounds: int = 15
    drills: int = 4
    drill_rounds: int = 14


QUICK = Size(seeds=1, steps=150, kills=2, thin_rounds=3, group_rounds=2, resnet_rounds=2, drills=1, drill_rounds=6)

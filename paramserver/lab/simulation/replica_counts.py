"""Chooses the seeds in which the cluster has five replicas, and in which an operator changes that number at random.

The choices come from random streams of their own, so the other seeds run exactly as they would without this module.
"""

from __future__ import annotations

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.schedule import stream

THREE, FIVE = 3, 5
SHARE = 0.25
CHANGES = ("replicas raised", "replicas lowered")
"""The counters of accepted changes."""


def draws_five(seed: int, nodes: int | None) -> bool:
    """`nodes` is the number of nodes that the caller asks for, if any."""
    return (nodes or FIVE) >= FIVE and stream(seed, "replica count").random() < SHARE


def nodes_for_five(seed: int) -> int:
    """Return a number of nodes, which sometimes includes a spare."""
    return stream(seed, "nodes for five").choice((FIVE, FIVE, FIVE + 1))


def varies(case: Case) -> bool:
    return case.replicas == FIVE and case.nodes >= FIVE


def other(replicas: int) -> int:
    return THREE if replicas == FIVE else FIVE


def change_to(replicas: int) -> str:
    """Return the name of the counter."""
    return CHANGES[replicas == THREE]

"""Counts how long each node has failed its groups (I6 healing). The functions are pure.

A node's count rises while it does not keep up, and falls while it does. It therefore reaches the delay exactly if the
node has failed for most of the time, whether it is dead, full, cut off, pausing or crashing in a loop. For example, a
server that runs for one minute out of five gains three minutes per round, and reaches a delay of ten minutes in its
fourth round.
"""

from __future__ import annotations

from collections.abc import Set

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.placement.facts import Absence, Absences
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.catalogue.state import NodeState

REBUILD_AFTER_S = 30.0
"""How long a wiped server waits, unless `--heal-after` is shorter. An operator may still mount its old volume."""
EXPIRY_DELAYS = 6
"""A node that joined automatically is removed after this many times `--heal-after`, or an hour by default."""


@dataclass(frozen=True, slots=True)
class Delays:
    """How long a fault lasts before each kind of repair."""

    rebuild_ms: int
    replace_ms: int
    expire_ms: int

    @classmethod
    def of(cls, heal_after_s: float) -> Delays:
        replace_ms = round(heal_after_s * 1000)
        return cls(min(round(REBUILD_AFTER_S * 1000), replace_ms), replace_ms, EXPIRY_DELAYS * replace_ms)


@dataclass(frozen=True, slots=True)
class Sample:
    """The nodes that one survey shows as failing, and those at whose address a wiped server waits."""

    failing: Set[NodeId]
    wiped: Set[NodeId]


def sample(placement: Placement, survey: Survey) -> Sample:
    """A node in maintenance does not count as failing, so that it has the complete delay afterwards."""
    watched = [node for node in placement.nodes.values() if node.state in (NodeState.ACTIVE, NodeState.DRAINING)]
    failing = {node.node for node in watched if not survey.is_sound(node.node) or survey.lagging_voters(node)}
    return Sample(failing, failing & survey.successors.keys())


def counted(
    placement: Placement, absences: Absences, earlier: Sample, later: Sample, elapsed_ms: int, delays: Delays
) -> Absences:
    """Add the time between two samples. If they differ, the moment of the change is unknown, and nothing is added."""
    found = []
    for node in sorted(number for number, one in placement.nodes.items() if one.state is not NodeState.REMOVED):
        before = absences.of(node)
        lagging_ms = before.lagging_ms
        if node in earlier.failing and node in later.failing:
            lagging_ms = min(lagging_ms + elapsed_ms, delays.expire_ms)
        elif node not in earlier.failing and node not in later.failing:
            lagging_ms = max(min(lagging_ms, delays.replace_ms) - elapsed_ms, 0)
        wiped_ms = before.wiped_ms + elapsed_ms * (node in earlier.wiped) if node in later.wiped else 0
        if lagging_ms or wiped_ms:
            found.append(Absence(node, lagging_ms, min(wiped_ms, delays.rebuild_ms)))
    return Absences(tuple(found))

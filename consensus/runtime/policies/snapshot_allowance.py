"""Remove the effects of snapshots from the evidence about a node, before the judge sees it.

Every node writes and loads snapshots, but at other times than its peers. Meanwhile, a healthy node looks slow, stuck or
full. Only a volume below the minimum size makes a node's snapshots its own fault.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.policies.judge import Evidence


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotWork:
    """What a node does with snapshots."""

    holds_up_log: bool = False
    """Whether its log waits for snapshots that make progress."""
    compacting: bool = False
    """Whether it writes as many snapshots as it can, which will release the log."""
    denied_space: bool = False
    """Whether a snapshot has recently found no space."""
    loading: bool = False
    """Whether it was loading a snapshot when its speed was measured."""
    delayed_before_loading: bool = False
    """Whether its event loop was already starved or pausing when the loading began."""


def allow_for_snapshots(evidence: Evidence, work: SnapshotWork) -> Evidence:
    """Return the evidence as it would be without the snapshots that are not the node's fault."""
    speed = evidence.speed
    if speed is not None and work.loading:
        # Loading delays all groups, however fast the node is. But a node that hardly runs loads one snapshot after
        # another, so the waits and pauses that began earlier still count.
        speed = speed.of_event_loop() if work.delayed_before_loading else None
    elif speed is not None and speed.without_snapshots is not None and evidence.has_room:
        speed = replace(speed, slowdown=speed.without_snapshots, without_snapshots=None)
    # On a volume that is large enough, a log that waits for the snapshots which release it is only slow.
    log_full = evidence.disk_full and not (work.compacting and evidence.has_room)
    stuck = evidence.stuck and not work.holds_up_log
    return replace(evidence, speed=speed, disk_full=log_full or work.denied_space, stuck=stuck)

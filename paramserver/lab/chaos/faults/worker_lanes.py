"""Disturbs the data connections (lanes) between the workers and a leader, in a randomly chosen direction.

gRPC calls are not affected. A fault counts as active only after the server reports that it affected a lane.
"""

from __future__ import annotations

from paramserver.lab.chaos.kinds import During, Injection, Need, fault
from paramserver.lab.chaos.scene import Draw, Scene

SEAMS = (Need.SEAMS,)
DIRECTIONS = {"to_server": "from workers", "to_worker": "to workers"}
STRIKES_S = 10.0


@fault("lane_cut", rows=(15,), hold_s=(0.5, 1.0), needs=SEAMS)
def lane_cut(scene: Scene, draw: Draw) -> Injection:
    """Close each lane in the middle of its next block."""
    return _strike(scene, draw, "cut")


@fault("lane_one_way", rows=(13,), hold_s=(1.0, 2.0), needs=SEAMS, during=During.WAITS)
def lane_one_way(scene: Scene, draw: Draw) -> Injection:
    """Silently discard the bytes of each lane. Neither end gets an error until the fault is removed."""
    return _strike(scene, draw, "dead")


@fault("lane_trickle", rows=(15,), hold_s=(1.5, 2.5), needs=SEAMS, mb_per_s=(0.02, 0.05))
def lane_trickle(scene: Scene, draw: Draw) -> Injection:
    """Deliver blocks slowly, in small pieces."""
    return _strike(scene, draw, "trickle", draw["mb_per_s"] * 1e6)


def _strike(scene: Scene, draw: Draw, how: str, bytes_per_s: float | None = None) -> Injection:
    group, node = scene.leader(draw)
    # `draw.choice` restarts from the same seed on every access, and it has already picked the group. Using it again
    # would correlate the direction with the group.
    direction = tuple(DIRECTIONS)[draw.seed % 2]
    faults = scene.cluster.faults(node)
    scene.begins()
    lanes = scene.until(
        lambda: faults.lanes(how, direction, bytes_per_s=bytes_per_s) or None,
        f"node {node} to have a data connection",
        STRIKES_S,
    )
    scene.until(
        lambda: faults.state().lanes_struck or None, f"the fault to affect a data connection of node {node}", STRIKES_S
    )
    yield f"node {node}, leads group {group}: {DIRECTIONS[direction]}"
    scene.note(f"{faults.state().lanes_struck} of {lanes} data connections were affected")
    faults.heal()

"""Injects disk, clock and interpreter faults into running servers.

The servers must be started with `--fault-injection`. That flag enables the hooks (seams) that these faults use.
"""

from __future__ import annotations

import time

from paramserver.lab.chaos.kinds import During, Injection, Need, fault
from paramserver.lab.chaos.scene import Draw, Scene
from paramserver.processes.errors import ProcessError

SEAMS = (Need.SEAMS,)
STORAGE_FAILED = 74
"""The exit code of a server whose disk failed (docs/operate/runbook.md)."""
ENDS_S = 15.0
FULL_S = 15.0


@fault("slow_disk", rows=(11,), hold_s=(1.5, 3.0), needs=SEAMS, slow_ms=(1000.0, 3000.0))
def slow_disk(scene: Scene, draw: Draw) -> Injection:
    """Slow down the disk of a leader or of a node that leads no group, with equal probability."""
    if draw.choice.random() < 0.5:
        group, node = scene.leader(draw)
        target, led = f"node {node}, leads group {group}", True
    else:
        node = scene.follower(draw)
        target, led = f"node {node}, leads nothing", False
    scene.begins()
    scene.cluster.faults(node).disk(slow_ms=draw["slow_ms"])
    yield target
    scene.cluster.faults(node).heal()
    if not led:
        scene.lead_again(node)


@fault("full_disk", rows=(10,), hold_s=(0.5, 1.5), needs=SEAMS, during=During.WAITS)
def full_disk(scene: Scene, draw: Draw) -> Injection:
    """Make the disk of one node, or of all nodes, appear full.

    The nodes first use up their preallocated space, so `hold_s` begins only when they report a full disk. A node's log
    can recycle old files instead of allocating space, so that report may never come. If a report is still missing after
    FULL_S, a note is recorded. A stall can precede the report, so it is measured from the injection.
    """
    nodes = scene.members() if draw.choice.random() < 0.3 else scene.some_nodes(draw, 1)
    scene.begins()
    for node in nodes:
        scene.cluster.faults(node).disk(full=True)
    end_s = time.monotonic() + FULL_S
    scene.until(lambda: set(nodes) <= scene.full_disks() or time.monotonic() > end_s, "the disk to be full")
    if time.monotonic() > end_s:
        refused = sum(scene.cluster.faults(node).state().refused for node in nodes)
        scene.note(f"{len(scene.full_disks())} of {len(nodes)} nodes found their disk full; {refused} writes failed")
    time.sleep(draw["hold_s"])
    yield f"node{'s' * (len(nodes) > 1)} {', '.join(map(str, nodes))}"
    for node in nodes:
        scene.cluster.faults(node).heal()


@fault("fsync_error", rows=(9,), hold_s=(0.3, 0.7), needs=SEAMS, ends_servers=True)
def fsync_error(scene: Scene, draw: Draw) -> Injection:
    (node,) = scene.some_nodes(draw, 1)
    server = scene.cluster.servers[node]
    scene.begins()
    scene.cluster.faults(node).disk(fsync_error=True)
    scene.until(lambda: not server.running, f"{server.name} to exit", ENDS_S)
    if server.code != STORAGE_FAILED:
        raise ProcessError(f"{server.name} exited with {server.code}, not {STORAGE_FAILED}", server.last_words())
    yield f"node {node}"
    scene.cluster.start_server(node)


@fault("clock_jump", rows=(18,), hold_s=(0.8, 1.5), needs=SEAMS, hours=(-48.0, 48.0))
def clock_jump(scene: Scene, draw: Draw) -> Injection:
    """Shift the wall clock of one node, or of all nodes by the same amount."""
    nodes = scene.members() if draw.choice.random() < 0.3 else scene.some_nodes(draw, 1)
    scene.begins()
    for node in nodes:
        scene.cluster.faults(node).clock(jump_s=draw["hours"] * 3600)
    yield f"node{'s' * (len(nodes) > 1)} {', '.join(map(str, nodes))} by {draw['hours']:+.1f} hours"
    for node in nodes:
        scene.cluster.faults(node).heal()


@fault("stall_leader", rows=(19,), hold_s=(2.2, 2.6), needs=SEAMS, stall_s=(1.5, 2.0))
def stall_leader(scene: Scene, draw: Draw) -> Injection:
    """Stop all Python threads of a leader for `stall_s` seconds. The stall ends automatically."""
    group, node = scene.leader(draw)
    scene.begins()
    scene.cluster.faults(node).stall(draw["stall_s"])
    yield f"node {node}, leads group {group}"

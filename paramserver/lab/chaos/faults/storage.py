"""Deletes or corrupts the data directory of a stopped server."""

from __future__ import annotations

import random
import shutil
import time

from paramserver.lab import bitflips
from paramserver.lab.chaos.kinds import Injection, fault
from paramserver.lab.chaos.scene import REPAIR_S, Draw, Scene
from paramserver.lab.cluster import WAITING
from paramserver.processes.errors import ProcessError
from paramserver.processes.patience import Patience

REFUSED_S = 20.0
SNAPSHOT_S = 30.0


@fault("wipe_disk", rows=(23,), hold_s=(0.2, 0.5), recovers_s=60.0, ends_servers=True)
def wipe_disk(scene: Scene, draw: Draw) -> Injection:
    """Restart a node with its usual flags and an empty data directory.

    The node must not serve until `node replace` or healing has admitted it. If the node is one of the cluster's initial
    members, it prints that command. If it joined later, it waits to be admitted, like any new node.
    """
    (node,) = scene.some_nodes(draw, 1)
    scene.begins()
    scene.cluster.kill(node)
    shutil.rmtree(scene.cluster.data_folder(node))
    scene.cluster.start_server(node, wait=False)
    server = scene.cluster.servers[node]
    said = (f"node replace {node} {node}=", WAITING)
    scene.until(
        lambda: not server.running or any(one in server.output() for one in said),
        f"{server.name} to print the command that repairs it",
        REFUSED_S,
    )
    if not server.running:
        raise ProcessError(f"{server.name} exited with {server.code}", server.last_words())
    if "ready node=" in server.output():
        raise ProcessError(f"{server.name} is serving from an empty data directory", server.last_words())
    yield f"node {node}"
    scene.give_place(node)


@fault("bitflip_wal", rows=(7,), hold_s=(0.2, 0.5), recovers_s=60.0, ends_servers=True)
def bitflip_wal(scene: Scene, draw: Draw) -> Injection:
    """Flip one bit of a committed, durable log entry."""
    (node,) = scene.some_nodes(draw, 1)
    scene.begins()
    scene.cluster.kill(node)
    flip = bitflips.bitflip_wal(scene.cluster.data_folder(node), random.Random(draw.seed))
    yield f"node {node}, entry {flip.index} of group {flip.group}"
    come_back(scene, node)


@fault("bitflip_snapshot", rows=(7, 8), hold_s=(0.2, 0.5), recovers_s=60.0, ends_servers=True)
def bitflip_snapshot(scene: Scene, draw: Draw) -> Injection:
    """Flip one bit of a snapshot that the log refers to."""
    (node,) = scene.some_nodes(draw, 1)
    scene.until(lambda: scene.has_snapshot(node), f"node {node} to have written a snapshot", SNAPSHOT_S)
    scene.begins()
    scene.cluster.kill(node)
    flip = bitflips.bitflip_snapshot(scene.cluster.data_folder(node), random.Random(draw.seed))
    yield f"node {node}, snapshot of group {flip.group} up to {flip.index}"
    come_back(scene, node)


def come_back(scene: Scene, node: int) -> None:
    """Start a server whose data is corrupt, and wait for it to recover.

    The server either resynchronizes from the other nodes or leaves the corrupt replicas stopped. If it does not
    recover, restart it with an empty data directory and request a node replacement, as docs/operate/disks.md describes.
    """
    server = scene.cluster.servers[node]
    server.start()
    patience = Patience(REPAIR_S + scene.extra_s)
    while not patience.over:
        if not server.running:
            scene.note(f"server {node} exited with {server.code}: {server.last_words().splitlines()[-1][:200]}")
            break
        if "ready node=" in server.output():
            if not (missing := scene.not_whole()):
                return
            if scene.problems_of(node):
                scene.note(f"node {node}: {missing[:200]}")
                break
        time.sleep(scene.poll_s)
    scene.give_place(node)
    scene.note(f"node {node} was replaced with an empty data directory")

"""Overloads the cluster with additional clients."""

from __future__ import annotations

import sys

from paramserver.lab.chaos.kinds import Injection, fault
from paramserver.lab.chaos.scene import Draw, Scene

READY_S = 60.0
CLIENTS = 20
"""The number of additional clients. This is ten times the number of ranks in the digits workload."""


@fault("overload", rows=(26, 29), hold_s=(1.5, 3.0), recovers_s=60.0)
def overload(scene: Scene, _draw: Draw) -> Injection:
    line = [sys.executable, "-m", "paramserver.lab.chaos.flood", "--servers", scene.cluster.endpoints]
    line += ["--clients", str(CLIENTS), "--sessions", str(scene.cluster.folder)]
    flood = scene.cluster.start_child("flood", line)
    try:
        scene.begins()
        flood.await_line("ready", READY_S)
        yield f"{CLIENTS} additional clients"
    finally:  # Stop the clients even if they never became ready, so that they do not disturb the next fault.
        flood.kill()

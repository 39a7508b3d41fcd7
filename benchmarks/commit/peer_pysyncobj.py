"""PySyncObj as a peer: three nodes in an environment of their own, which `make install-peers` sets up.

Owns their command lines and reading their results. Must not know: what is measured.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.peers.pysyncobj import addresses
from paramserver.processes.child import Child
from paramserver.processes.patience import Patience

NODE = Path(__file__).with_name("pysyncobj_node.py")
POLL_S = 0.1
READY_TIMEOUT_S = 30.0


def run(folder: Path, path: str, loads: Sequence[tuple[int, int]], seconds: float) -> list[dict[str, Any]]:
    """Each load in turn, driven by the node that leads."""
    wanted = ",".join(f"{size}:{inflight}" for size, inflight in loads)
    nodes = []
    for at, (address, others) in enumerate(addresses(3)):
        line = [path, "-P", str(NODE), address, others, wanted, str(seconds)]
        nodes.append(Child(f"pysyncobj {at}", line, folder / f"node-{at}.log"))
    for node in nodes:
        node.start()
    try:
        return _await_results(nodes, READY_TIMEOUT_S + len(loads) * (seconds + 30))
    finally:
        for node in nodes:
            node.kill()


def _await_results(nodes: Sequence[Child], timeout_s: float) -> list[dict[str, Any]]:
    patience = Patience(timeout_s)
    while not patience.over:
        for node in nodes:
            if not node.running:
                raise SystemExit(f"{node.name} ended: {node.last_words()}")
            lines = node.output().splitlines()
            if "done" in lines:
                return [json.loads(line.removeprefix("result ")) for line in lines if line.startswith("result ")]
        time.sleep(POLL_S)
    raise SystemExit("PySyncObj came to no end")

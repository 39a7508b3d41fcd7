"""Runs three PySyncObj nodes and reads their results. `make install-peers` creates their Python environment."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.peers.processes import Processes
from benchmarks.peers.pysyncobj import PySyncObj
from paramserver.processes.child import Child
from paramserver.processes.patience import Patience

NODE = Path(__file__).with_name("pysyncobj_node.py")
POLL_S = 0.1
READY_TIMEOUT_S = 30.0


def run(directory: Path, loads: Sequence[tuple[int, int]], seconds: float) -> list[dict[str, Any]]:
    """Run each load on the leader, and return one result per load."""
    wanted = ",".join(f"{size}:{inflight}" for size, inflight in loads)
    with Processes(malloc=False, parent=directory) as owner:
        addresses = PySyncObj(owner, 3).address.split(",")
        for address in addresses:
            others = ",".join(other for other in addresses if other != address)
            owner.child(f"pysyncobj {address}", [*PySyncObj.python(), "-P", NODE, address, others, wanted, seconds])
        return _await_results(owner.children, READY_TIMEOUT_S + len(loads) * (seconds + 30))


def _await_results(nodes: Sequence[Child], timeout_s: float) -> list[dict[str, Any]]:
    patience = Patience(timeout_s)
    while not patience.over:
        for node in nodes:
            if not node.running:
                raise SystemExit(f"{node.name} exited: {node.last_words()}")
            lines = node.output().splitlines()
            if "done" in lines:
                return [json.loads(line.removeprefix("result ")) for line in lines if line.startswith("result ")]
        time.sleep(POLL_S)
    raise SystemExit("PySyncObj did not finish in time")

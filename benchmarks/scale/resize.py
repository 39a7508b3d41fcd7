"""Grows a cluster from 3 to 12 servers and back, with one `paramserver rebalance` each way, while a worker trains.

The cluster has 12 groups and three zones. The model has 48 MB and uses AdamW. The worker pauses between steps, because
all servers share one machine. Every parameter gets the same gradients, so a small undisturbed model is the reference.
"""

from __future__ import annotations

import json
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

import paramserver
from paramserver.admin import status
from paramserver.lab import usage
from paramserver.lab.cluster import Cluster, ServerOptions

FLAGS = ("--heartbeat-ms=200", "--election-timeout-ms=3000", "--lease-ms=60000", "--segment-bytes=16777216")
PAUSE_S = 0.5
TIMEOUT_S = 900
SAMPLED_STEPS = 5


def gradient(step: int, size: int) -> dict[str, Any]:
    """Return a gradient that depends on the step, so that a lost or repeated step changes the result."""
    return {"w": np.full(size, 1 + step % 7, np.float32)}


def measure(quick: bool) -> dict[str, Any]:
    max_servers, size = (6, 1_000_000) if quick else (12, 12_000_000)
    zones = {node: "abc"[node % 3] for node in range(1, max_servers + 1)}
    options = ServerOptions(flags=(*FLAGS, f"--groups={max_servers}"), zones=zones)
    seconds: list[float] = []
    stop = threading.Event()

    def open_model(name: str, size: int) -> Any:
        ones = gradient(0, size)
        return client.model(name, ones, optimizer=paramserver.adamw(1e-3), rank=0, initial=ones, block_bytes=1 << 18)

    def train() -> None:
        while not stop.wait(PAUSE_S):
            values, began = gradient(model.step, size), time.monotonic()
            model.push_pull(values).result()
            seconds.append(time.monotonic() - began)

    def command(*arguments: str) -> str:
        done = cluster.command(*arguments, timeout_s=TIMEOUT_S)
        if done.returncode:
            raise SystemExit(f"paramserver {' '.join(arguments)}: {done.stderr}")
        return done.stdout

    def rebalance(*arguments: str) -> dict[str, Any]:
        first, began = len(seconds), time.monotonic()
        moves = len(json.loads(command("rebalance", "--json", *arguments))["moves"])
        took = round(time.monotonic() - began, 1)
        await_steps(1)
        return {
            "moves": moves,
            "seconds": took,
            "steps": len(seconds) - first,
            "longest_step_s": round(max(seconds[first:]), 2),
        }

    def await_steps(count: int) -> None:
        goal = len(seconds) + count
        cluster.wait_for(lambda: len(seconds) >= goal or (training.done() and training.result()), "steps", TIMEOUT_S)

    def sample() -> tuple[Any, list[int]]:
        await_steps(1)  # The worker now pauses.
        nodes = status.reached(cluster.statuses(timeout_s=30))
        return nodes, [sum(group.load.pushed_bytes for group in node.groups) for node in nodes]

    def busiest() -> dict[str, Any]:
        _, before = sample()
        await_steps(SAMPLED_STEPS - 1)
        nodes, after = sample()
        pushed = np.subtract(after, before)
        return {
            "state_mb": round(max(sum(group.state_bytes for group in node.groups) for node in nodes) / 1e6, 1),
            "share_of_gradients": round(float(pushed.max() / pushed.sum()), 4),
            "node_1_resident_mb": round(usage.resident_bytes(cluster.servers[1].pid) / 1e6),
            "median_step_s": round(statistics.median(seconds[-SAMPLED_STEPS:]), 2),
        }

    with Cluster(options=options) as cluster, paramserver.connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        model = open_model("resized", size)
        with ThreadPoolExecutor(1) as thread:
            training = thread.submit(train)
            try:
                result: dict[str, Any] = {"servers": max_servers, "model_mb": 4 * size // 10**6, "before": busiest()}
                for node in range(4, max_servers + 1):
                    command("node", "add", f"{node}={cluster.join(node)}")
                result |= {"growing": rebalance(), "grown": busiest()}
                result["shrinking"] = rebalance("--drain", f"4-{max_servers}")
                command("node", "remove", f"4-{max_servers}")
                for node in range(4, max_servers + 1):
                    cluster.retire(node)
                result["after"] = busiest()
            finally:
                stop.set()
        training.result()
        reference = open_model("reference", 4)
        for step in range(len(seconds)):
            expected = reference.push_pull(gradient(step, 4)).result()["w"][0]
        result |= {"steps": len(seconds), "bit_identical": bool((model.pull()["w"] == expected).all())}
    keys = ("state_mb", "share_of_gradients")
    return result | {"busiest_ratio": {key: round(result["grown"][key] / result["before"][key], 3) for key in keys}}

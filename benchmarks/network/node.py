"""One host's process in the network benchmark. It responds to each command on standard input with a JSON line.
A command may be followed by a JSON list of arguments.

    python -m benchmarks.network.node SYSTEM SETTINGS_AS_JSON
"""

from __future__ import annotations

import contextlib
import json
import socket
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

SO_MAX_PACING_RATE = 47
TIMEOUT_S = 300

Commands = dict[str, Callable[..., Any]]


def ours(rank: int, ranks: int, model_bytes: int, servers: list[str], name: str, block_bytes: int | None) -> Commands:
    """A worker: each step pushes a gradient and receives the new weights."""
    import numpy as np

    import paramserver

    initial = {"w": np.zeros(model_bytes // 4, np.float32)}
    client = paramserver.connect(",".join(servers), timeout=TIMEOUT_S)
    model = client.model(
        name, initial, optimizer=paramserver.sgd(1), rank=rank, ranks=ranks, initial=initial, block_bytes=block_bytes
    )
    gradient = model.buffer()
    pattern = np.random.default_rng(0).integers(256, size=model_bytes // 4, dtype=np.uint8)
    gradient["w"][:] = pattern + np.float32(rank)
    latest: dict[str, Any] = {}

    def step() -> None:
        latest["weights"] = model.push_pull(gradient, step=model.step).result()

    def exact() -> bool:
        """Check the weights exactly. The gradients are small integers, so there is no rounding."""
        return bool(np.array_equal(latest["weights"]["w"], -model.step * (pattern + np.float32((ranks - 1) / 2))))

    return {"step": step, "leaders": partial(leaders, servers), "exact": exact}


def leaders(servers: list[str]) -> list[tuple[int, int, int]]:
    """The group, node and term of each leader."""
    from paramserver.admin import status

    nodes = status.reached(status.ask_all(servers, timeout_s=20))
    return sorted((group.group, node.node, group.term) for node in nodes for group in node.groups if group.leads)


def trainer(**settings: Any) -> Commands:
    """A worker that runs complete training steps, including the forward and backward pass."""
    from benchmarks.network import trainer

    return trainer.commands(**settings) | {"leaders": partial(leaders, settings["servers"])}


def gloo(rank: int, ranks: int, model_bytes: int, store: str) -> Commands:
    """A rank of gloo: each step is one all-reduce in place, without an optimizer."""
    import torch
    from torch import distributed

    torch.set_num_threads(1)
    distributed.init_process_group("gloo", f"file://{store}", rank=rank, world_size=ranks)
    gradient = torch.zeros(model_bytes // 4)
    return {"step": lambda: distributed.all_reduce(gradient)}


def tcp(port: int, targets: list[str], shard_bytes: int, bytes_per_s: int) -> Commands:
    """Plain TCP: each step concurrently sends one shard to every target and receives as many, at a fixed rate."""
    listener = socket.create_server(("", port), backlog=len(targets))
    outgoing: list[socket.socket] = []
    incoming: list[socket.socket] = []
    shard = bytearray(shard_bytes)

    def connect() -> None:
        outgoing.extend(socket.create_connection((target, port)) for target in targets)
        incoming.extend(listener.accept()[0] for _ in targets)
        for one in outgoing:
            one.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, bytes_per_s)

    def step() -> None:
        threads = [threading.Thread(target=one.sendall, args=(shard,)) for one in outgoing]
        threads += [threading.Thread(target=one.recv_into, args=(shard, 0, socket.MSG_WAITALL)) for one in incoming]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    return {"connect": connect, "step": step}


def download(port: int, source: str | None) -> Commands:
    """Competing traffic: one connection at full speed, which receives from `source`, or sends if `source` is None."""

    def run(connection: socket.socket) -> None:
        buffer = bytearray(1 << 20)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")  # Reno fills the link's queue.
        with contextlib.suppress(OSError):
            while connection.recv_into(buffer, 0, socket.MSG_WAITALL) if source else connection.send(buffer):
                pass

    if source is None:
        listener = socket.create_server(("", port))
        threading.Thread(target=lambda: run(listener.accept()[0]), daemon=True).start()
    else:
        threading.Thread(target=run, args=(socket.create_connection((source, port)),), daemon=True).start()
    return {}


def main() -> None:
    systems: dict[str, Callable[..., Commands]] = {"ours": ours, "gloo": gloo, "tcp": tcp, "download": download}
    systems["trainer"] = trainer
    commands = systems[sys.argv[1]](**json.loads(sys.argv[2]))
    print("null", flush=True)
    for line in sys.stdin:
        name, _, arguments = line.strip().partition(" ")
        print(json.dumps(commands[name](*json.loads(arguments or "[]"))), flush=True)


if __name__ == "__main__":
    main()

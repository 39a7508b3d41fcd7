"""Opens the clients of each system, inside a client process (`driver.py`).

Each system's library is imported only by its own opener, because the systems run in different environments.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from benchmarks.clients import floor
from benchmarks.clients.workload import DIM, RATE, ROWS, Operation, Point, Store, initial_rows, on_store

TIMEOUT_S = 200


class Opener(ABC):
    """Opens clients of the servers at `address`. `server_pids` lists any servers that this process has started."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.server_pids: list[int] = []

    @abstractmethod
    def prepare(self, point: Point) -> Callable[[int], Operation]:
        """Close the earlier clients, and return a function that opens the client with a given number."""

    def uncounted(self, point: Point, process: int) -> list[Operation]:
        """Open the clients of this process that only add load."""
        return []


class Ours(Opener):
    _client: Any = None
    _clients: Any = None
    _points = 0

    def prepare(self, point: Point) -> Callable[[int], Operation]:
        import paramserver
        from benchmarks.clients.ours import Clients

        if self._client is not None:
            self._client.close(release=False)
        self._client, self._points = paramserver.connect(self.address, timeout=TIMEOUT_S), self._points + 1
        self._clients = clients = Clients(self._client, self.address, point, f"workers-{self._points}")
        return clients.open

    def uncounted(self, point: Point, process: int) -> list[Operation]:
        return [self._clients.table_worker(process)] if point.workload == "mixed" else []


class Floor(Opener):
    def prepare(self, point: Point) -> Callable[[int], Operation]:
        return lambda _: on_store(partial(floor.call, floor.connected(int(self.address))), point)


class Redis(Opener):
    """Redis has no optimizer, so a worker overwrites the rows that it has read, which can lose updates."""

    def prepare(self, point: Point) -> Callable[[int], Operation]:
        import redis

        server = redis.Redis("127.0.0.1", int(self.address), max_connections=1024, socket_timeout=TIMEOUT_S)
        first = 0 if point.only_reads else ROWS
        if point.workload != "dense" and not server.exists(first + ROWS - 1):
            server.mset({key: row.tobytes() for key, row in enumerate(initial_rows(), first)})

        def look_up(keys: np.ndarray, _: Any = None) -> np.ndarray:
            return np.frombuffer(b"".join(server.mget((first + keys).tolist())), np.float32).reshape(-1, DIM)

        def durably(commands: Any) -> None:
            # With `appendfsync always`, a server syncs its log before it sends a response or an acknowledgement.
            commands.execute_command("WAIT", 1, 0).execute()

        def update(keys: np.ndarray, gradients: np.ndarray) -> None:
            rows = map(bytes, look_up(keys) - RATE * gradients)
            durably(server.pipeline(transaction=False).mset(dict(zip((first + keys).tolist(), rows, strict=True))))

        def dense(_: np.ndarray, gradient: np.ndarray) -> None:
            durably(server.pipeline(transaction=False).set("w", gradient.tobytes()).get("w"))

        return lambda _: look_up if point.only_reads else dense if point.workload == "dense" else update


class Ray(Opener):
    """One actor, without replicas or a disk. `address` is a directory for Ray's sockets."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        import ray

        from benchmarks.peers.ray import start

        start(cpus=1, store_mb=100, directory=address)
        actor = ray.remote(Store).remote()
        self.server_pids = [ray.get(actor.__ray_call__.remote(lambda _: os.getpid()))]
        self._call = lambda method, *arguments: ray.get(getattr(actor, method).remote(*arguments))

    def prepare(self, point: Point) -> Callable[[int], Operation]:
        return lambda _: on_store(self._call, point)


class TorchRpc(Opener):
    """One server over TCP, without replicas or a disk."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        from benchmarks.peers.torch_rpc_node import Client

        self._client = Client(address, 0)

    def prepare(self, point: Point) -> Callable[[int], Operation]:
        return lambda _: on_store(self._client.call, point)


OPENERS: dict[str, type[Opener]] = {"ours": Ours, "floor": Floor, "redis": Redis, "ray": Ray, "rpc": TorchRpc}

"""Prepares gloo's all-reduce, which has no server."""

from __future__ import annotations

from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes


class Gloo(Launcher):
    """`address` is the `init_method` of torch.distributed."""

    library = "torch"

    def __init__(self, owner: Processes, clients: int) -> None:
        super().__init__(owner, clients)
        self.address = f"tcp://127.0.0.1:{owner.ports(1)[0]}"

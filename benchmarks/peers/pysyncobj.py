"""Prepares a PySyncObj cluster, in which each client process is also a server."""

from __future__ import annotations

from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes


class PySyncObj(Launcher):
    """`address` lists the nodes' addresses in the order of the clients, separated by commas."""

    library = "pysyncobj"

    def __init__(self, owner: Processes, clients: int) -> None:
        super().__init__(owner, clients)
        self.address = ",".join(f"127.0.0.1:{port}" for port in owner.ports(clients))

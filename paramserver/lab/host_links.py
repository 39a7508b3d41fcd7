"""Injects network faults between servers that run in network namespaces (`Hosts`), using real packet filters.

Node n runs on host n - 1. Workers and the test process run on the switch, which partitions do not affect. The methods
match those of the proxy-based `Links`, so a fault can use either class.
"""

from __future__ import annotations

from paramserver.lab.hosts import Hosts

PORT = 7400
"""The port of every server. It is always free, because each host runs only one server, and the kernel picks higher
ports for outgoing connections.
"""


class HostLinks:
    """Partitions and rate limits for a cluster on `Hosts`. Each method returns when the fault is in effect."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts

    def address(self, node: int) -> str:
        if not 1 <= node <= self._hosts.count:
            raise ValueError(f"no host for node {node}; the nodes are 1 to {self._hosts.count}")
        return f"{self._hosts.address(node - 1)}:{PORT}"

    def server_command(self, node: int, command: list[str]) -> list[str]:
        return self._hosts.command(node - 1, [*command, "--allow-remote"])

    def isolate(self, node: int) -> None:
        """Drop all packets between the node and the other nodes."""
        self._hosts.isolate(node - 1)

    def one_way(self, node: int, *, hears: bool = True) -> None:
        """Drop the packets that the node sends to the other nodes, or with `hears=False` those that they send to it."""
        for other in set(range(self._hosts.count)) - {node - 1}:
            self._hosts.cut(*((node - 1, other) if hears else (other, node - 1)))

    def bridge(self, one: int, other: int) -> None:
        """Drop all packets between two nodes."""
        self._hosts.cut(one - 1, other - 1)
        self._hosts.cut(other - 1, one - 1)

    def rate_limit(self, bytes_per_s: float | None) -> None:
        """Limit each node's link in each direction, including its traffic with workers. None: no limit."""
        for host in range(self._hosts.count):
            self._hosts.limit(host, None if bytes_per_s is None else bytes_per_s * 8 / 1e6)

    def heal(self) -> None:
        self._hosts.heal()
        self.rate_limit(None)

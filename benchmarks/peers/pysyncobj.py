"""Addresses for a PySyncObj cluster, whose nodes are each benchmark's own program."""

from __future__ import annotations

from paramserver.processes.ports import ReservedPorts


def addresses(nodes: int) -> list[tuple[str, str]]:
    """Each node's own address, and the others' with commas between them."""
    with ReservedPorts(nodes) as ports:
        every = [f"127.0.0.1:{number}" for number in ports.numbers]
    return [(own, ",".join(other for other in every if other != own)) for own in every]

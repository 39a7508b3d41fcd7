"""Allocates addresses for a PySyncObj cluster. Each benchmark provides its own node program."""

from __future__ import annotations

from paramserver.processes.ports import ReservedPorts


def addresses(nodes: int) -> list[tuple[str, str]]:
    """Return a pair for each node: its own address, and the comma-separated addresses of the others."""
    with ReservedPorts(nodes) as ports:
        all_addresses = [f"127.0.0.1:{number}" for number in ports.numbers]
    return [(own, ",".join(other for other in all_addresses if other != own)) for own in all_addresses]

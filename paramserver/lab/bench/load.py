"""Describes the load of one measurement."""

from __future__ import annotations

from typing import NamedTuple

LOOKUPS, UPDATES, DENSE = WORKLOADS = ("lookups", "updates", "dense")


class Load(NamedTuple):
    """A workload with its clients, each of which is a thread that waits for its response.

    Attributes:
        workload: One of `WORKLOADS`.
        clients: The number of readers or workers in all processes together.
        processes: The number of client processes, which is at most `clients`.
        keys: The keys per operation, or 0 for `DENSE`.
        parameters: The size of the model for `DENSE`, and otherwise 0.
    """

    workload: str
    clients: int
    processes: int
    keys: int = 0
    parameters: int = 0

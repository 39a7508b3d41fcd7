"""Formulas for the time of a step. The unit is one model transfer: the time to send the model over one link."""

from __future__ import annotations

from benchmarks.common.markdown import grid

HEADERS = 1.07
"""The overhead of packet headers: the time of a paced TCP transfer divided by the time of its payload alone."""


def limit(workers: int, servers: int) -> float:
    """Return the shortest possible step time.

    A worker sends the model once. A server exchanges its shard with every worker and two followers.
    """
    return max(1, (workers + 2) / servers)


def ring_limit(workers: int) -> float:
    return 2 * (workers - 1) / workers


def expected(workers: int, servers: int, blocks: float) -> float:
    """Return the step time including packet headers and filling the pipeline, for a model of `blocks` blocks."""
    per_server = blocks / servers
    return HEADERS * max((workers + 2) / servers * (1 + 1.5 / per_server), 1 + 3 / per_server)


def servers_to_match_ring(workers: int, blocks_per_server: int) -> int | None:
    """The fewest servers with which a step is faster than ring all-reduce. None if no number suffices."""
    ring = HEADERS * ring_limit(workers)
    return next((s for s in range(3, workers + 3) if expected(workers, s, blocks_per_server * s) < ring), None)


def table() -> str:
    """Return the manual's table of servers per number of workers."""
    workers = (2, 4, 8, 16, 32, 64)
    rows = [
        ("Servers to beat all-reduce", *(servers_to_match_ring(count, 16) for count in workers)),
        ("Servers beyond which little is gained", *(count + 2 for count in workers)),
    ]
    return "\n".join(grid(("Workers", *map(str, workers)), rows))

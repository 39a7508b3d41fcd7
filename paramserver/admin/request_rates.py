"""Estimates how many lookups and asynchronous updates per second a cluster serves (docs/operate/sizing.md).

The costs are the servers' CPU time with many clients, as measured on an AMD EPYC (docs/benchmarks.md).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import BLOCK_BYTES_MAX

REQUEST_S = 0.24e-3
"""The cost of each server that a lookup asks, including its share of the confirmations."""
PART_S = 0.026e-3
"""The cost of each part that a lookup reads."""
LOOKUP_S_PER_BYTE = 2.1e-9
BLOCK_S, ROWS_S = 0.95e-3, 1.15e-3
"""The fixed cost of a push on three replicas together, for each dense block and for each part."""
DENSE_S_PER_BYTE, ROWS_S_PER_BYTE = 7e-9, 23e-9
LEADER_SHARE = 0.5
"""The leader's share of that cost. Each of its two followers has half of the rest."""
FOLLOWER_SHARE = (1 - LEADER_SHARE) / 2
IDLE_CORES = 0.04
"""The cores that a server uses for timers and heartbeats if it holds none of the model."""


class Rates(NamedTuple):
    """An update is a worker's lookup of its keys, if the model has tables, and its push."""

    lookups_per_s: float
    updates_per_s: float


def rates(
    *,
    parameters: int,
    tables: Sequence[TableSpec],
    keys: int,
    servers: int,
    replicas: int,
    groups: int,
    asynchronous_groups: int,
    cores: float,
) -> Rates:
    """Return the rates that the servers' CPUs allow, if they share `cores`.

    A synchronous model would use `groups` groups, and an asynchronous one `asynchronous_groups`.
    """
    counts = [min(keys, table.max_rows) for table in tables]
    row_bytes = sum(count * (8 + 4 * table.dim) for count, table in zip(counts, tables, strict=True))

    def lookup_s(parts: int) -> float:
        read = parts * (1 - (1 - 1 / parts) ** sum(counts))
        asked = min(read, math.ceil(parts / replicas))
        return asked * REQUEST_S + read * PART_S + row_bytes * LOOKUP_S_PER_BYTE

    def per_s(total_s: float, parts: int, least_share: float = 0.0) -> float:
        """`least_share` is a lower limit on the busiest server's share of `total_s`."""
        holders = min(servers, parts * replicas)
        left = max(0.0, cores - IDLE_CORES * (servers - holders))
        return min(1 / max(1 / holders, least_share), left) / total_s if total_s else 0.0

    blocks = math.ceil(4 * parameters / BLOCK_BYTES_MAX)
    scale = max(1.0, LEADER_SHARE + FOLLOWER_SHARE * (replicas - 1))
    update_s = scale * (blocks * BLOCK_S + 4 * parameters * DENSE_S_PER_BYTE)
    if tables:
        update_s += lookup_s(asynchronous_groups) + scale * (asynchronous_groups * ROWS_S + row_bytes * ROWS_S_PER_BYTE)
    leaders = max(1, min(servers, asynchronous_groups, servers if tables else blocks))
    return Rates(per_s(lookup_s(groups), groups), per_s(update_s, asynchronous_groups, LEADER_SHARE / scale / leaders))

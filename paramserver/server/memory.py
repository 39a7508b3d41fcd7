"""What the memory of a server is bounded by, computed from its options (docs/operate/limits.md explains each term).

Owns the formula. Invariant: every place that holds payload for clients, peers or the disk is a term; how many workers
push is not one, but for the streams that stand. Must not know: how any bound is kept.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
from collections.abc import Sequence
from pathlib import Path

from paramserver.common.allocator import give_back_free_memory
from paramserver.consensus.transport.options import TransportOptions
from paramserver.server.catalogue.models.footprint import PROCESS_BYTES
from paramserver.server.config import FOLLOWER_BEHIND_BYTES, NodeConfig

MIB = 1 << 20
BASE_BYTES = PROCESS_BYTES
"""The interpreter, its packages, gRPC's threads and arenas, tables of groups and models."""
CALL_BYTES = 64 << 10
"""A call that waits."""
CONNECTION_BYTES = 256 << 10
"""A connection, its read and write buffers in gRPC; those of the kernel count nowhere here."""
SLACK_PERCENT = 25
"""What the allocator holds beside the state: buffers between two versions, holes."""
RETURN_AFTER_S = 2.0
"""Streams and snapshot transfers of a deleted replica refer to it for a moment, and deletions come in bursts."""


async def return_after(deleted: asyncio.Event) -> None:
    """Give memory back to the system whenever replicas were deleted. The allocator would otherwise keep it."""
    while True:
        await deleted.wait()
        while deleted.is_set():
            deleted.clear()
            await asyncio.sleep(RETURN_AFTER_S)
        gc.collect()  # A replica's parts refer to each other, and servers rarely collect cycles.
        await asyncio.to_thread(give_back_free_memory)


def capacity(root: Path = Path("/")) -> int:
    """The bytes of memory that this process may use: the machine's, or the lowest limit of its cgroups."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with contextlib.suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            mount, name = ("memory", "memory.limit_in_bytes") if controllers else ("", "memory.max")
            own = Path(path.lstrip("/"))
            for group in (own, *own.parents) if controllers in ("", "memory") else ():
                with contextlib.suppress(OSError, ValueError):  # "max" means no limit
                    limits.append(int((root / "sys/fs/cgroup" / mount / group / name).read_text()))
    return min(limits)


def bound(
    config: NodeConfig,
    *,
    states: Sequence[int],
    staged: int = 0,
    groups: int,
    shards: int,
    ranks: int,
    block_bytes: int,
    peers: int,
    streams: int,
    calls: int,
    connections: int,
) -> dict[str, int]:
    """Bytes by term. `states`: weights, the version before, and slots, of each replica here. `staged`: the sums that
    these replicas keep during a step. `shards`: models x groups here. `ranks`, `block_bytes`: the largest of any model.
    `streams`, `calls`, `connections`: of clients, at most as many as the config allows."""
    runtime, window = config.runtime_options(), config.stream_window_bytes
    transport = TransportOptions(stream_window_bytes=window)
    chunk = runtime.chunk_bytes_max
    return {
        "base": BASE_BYTES,
        "state": sum(states) * (100 + SLACK_PERCENT) // 100,
        "log": groups * log_bytes(config, peers=peers) + sum(states) // 8,
        "uncommitted": groups * (config.uncommitted_bytes_max + FOLLOWER_BEHIND_BYTES + runtime.applying_bytes_max),
        "sums": config.window_bytes + shards * ranks * block_bytes + staged,
        "streams": streams * (window + 4 * block_bytes),
        "replies": config.replies_bytes_max,
        "pulls": 3 * config.pulls_bytes_max,
        "calls": calls * CALL_BYTES + connections * CONNECTION_BYTES,
        "peers": peers * (transport.control_queue_bytes + 2 * (transport.frame_bytes_max + chunk)),
        "snapshots": runtime.snapshot_budget_bytes
        + runtime.transfers_max * runtime.transfer_window_chunks * MIB
        + groups * runtime.receive_window_chunks * chunk,
    }


def log_bytes(config: NodeConfig, *, peers: int) -> int:
    """Of one group. Payload of applied commands is left to the log on disk, but for the newest, for members that lag a
    little, and what is read back for those who lag more. Entries also take memory beside their payload, up
    to an eighth of a large state, which the caller adds. Uncommitted and unapplied entries are counted elsewhere."""
    runtime = config.runtime_options()
    raft = runtime.raft
    read_back = raft.inflight_stored_bytes_max + raft.append_bytes_max
    kept = raft.unloaded_after_bytes + config.wal_options().recovered_bytes_max + runtime.snapshot_entries_bytes
    return kept + peers * read_back

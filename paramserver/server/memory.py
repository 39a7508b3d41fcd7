"""Computes the upper limit on a server's memory from its options, and returns freed memory to the system.

Every buffer that holds payload for clients, peers or the disk has a term in the formula (see
docs/internals/flow-control.md). The formula has no term for the number of workers, only for their ranks, streams and
connections. Other modules enforce the individual limits.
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
from paramserver.consensus.transport.sockets.reader import AHEAD
from paramserver.server.catalogue.models.footprint import PROCESS_BYTES, gigabytes
from paramserver.server.config import FOLLOWER_BEHIND_BYTES, NodeConfig
from paramserver.server.lanes.receiver import WAITING_BYTES
from paramserver.wire.runs import RUN_BYTES_MAX

MIB = 1 << 20
BASE_BYTES = PROCESS_BYTES
"""The memory for the interpreter, its packages, gRPC's threads and arenas, and the records of groups and models."""
CALL_BYTES = 64 << 10
"""The memory for one waiting call."""
CONNECTION_BYTES = 256 << 10
"""The memory for one connection, including gRPC's buffers but not the kernel's."""
SLACK_PERCENT = 25
"""The allocator's overhead on top of the state, from temporary buffers and fragmentation."""
RETURN_AFTER_S = 2.0
"""The delay between a replica's deletion and the return of its memory. Streams and snapshot transfers briefly keep a
deleted replica alive, so its memory is not free immediately. Deletions also come in bursts, and the delay lets one pass
cover a whole burst.
"""


async def return_after(deleted: asyncio.Event) -> None:
    """Return memory to the system whenever replicas were deleted. The allocator would otherwise keep it."""
    while True:
        await deleted.wait()
        while deleted.is_set():
            deleted.clear()
            await asyncio.sleep(RETURN_AFTER_S)
        # A replica's objects refer to each other, so only the cycle collector can free them. A server rarely runs that
        # collector automatically.
        gc.collect()
        await asyncio.to_thread(give_back_free_memory)


def capacity(root: Path = Path("/")) -> int:
    """Return the bytes of memory that this process may use: the lowest of physical memory and its cgroup limits."""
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


def recovery_bytes(config: NodeConfig, states: Sequence[int]) -> int:
    """Estimate the most memory that a server needs to restart and catch up. `states` are its replicas' sizes."""
    return BASE_BYTES + sum(states) + config.runtime_options().recovery_bytes(states)


def recovery_alarms(config: NodeConfig, states: Sequence[int], capacity_bytes: int) -> list[str]:
    """Return an alarm if the server runs within its memory limit, but could not recover within it."""
    needed = recovery_bytes(config, states)
    if needed <= capacity_bytes:
        return []
    alarm = (
        f"node {config.node} may use {gigabytes(capacity_bytes)} of memory, but needs up to {gigabytes(needed)} to "
        "recover after a restart: raise its memory limit and restart it, or add nodes and run paramserver rebalance"
    )
    return [alarm]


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
    """Return each term of the memory limit, in bytes.

    Args:
        states: The size of each replica's state, including previous weights and optimizer state.
        staged: The size of the sums that the replicas store during a step.
        shards: The number of (model, group) pairs on this node.
        ranks: The largest number of ranks of any model.
        block_bytes: The largest block size of any model.
        streams: The number of client streams. Like `calls` and `connections`, it is limited by `config`.
    """
    runtime, window = config.runtime_options(), config.stream_window_bytes
    transport = TransportOptions(stream_window_bytes=window)
    chunk = runtime.chunk_bytes_max
    run_bytes = max(block_bytes, min(RUN_BYTES_MAX, WAITING_BYTES // max(1, ranks)))
    return {
        "base": BASE_BYTES,
        "models": sum(states) * (100 + SLACK_PERCENT) // 100,
        "log": groups * log_bytes(config, peers=peers) + sum(states) // 8,
        "uncommitted": groups * (config.uncommitted_bytes_max + FOLLOWER_BEHIND_BYTES + runtime.applying_bytes_max),
        "sums": config.window_bytes + shards * ranks * run_bytes + staged,
        "streams": streams * (window + 4 * run_bytes),
        "replies": config.replies_bytes_max,
        "pulls": 3 * config.pulls_bytes_max,
        "calls": calls * CALL_BYTES + connections * CONNECTION_BYTES,
        "peers": peers * (transport.control_queue_bytes + (AHEAD + 1) * max(runtime.raft.append_bytes_max, chunk)),
        "snapshots": runtime.snapshot_budget_bytes
        + runtime.transfers_max * runtime.transfer_window_chunks * MIB
        + groups * runtime.receive_window_chunks * chunk,
    }


def log_bytes(config: NodeConfig, *, peers: int) -> int:
    """Return the memory for the applied entries in one group's log.

    Most payloads are kept only on disk. The newest payloads stay in memory for followers that lag slightly, and older
    payloads are read back for followers that lag more.

    The result excludes the overhead of each entry, which the caller adds. For a large state, that overhead totals up to
    an eighth of the state's size. Uncommitted and unapplied entries have their own term in `bound`.
    """
    runtime = config.runtime_options()
    raft = runtime.raft
    read_back = raft.inflight_stored_bytes_max + raft.catch_up_bytes_max
    kept = raft.unloaded_after_bytes + config.wal_options().recovered_bytes_max + runtime.snapshot_entries_bytes
    return kept + peers * read_back

"""Silently flips a bit in a replica's memory, so that the replica diverges from its peers.

Until the replica is rebuilt, workers may receive wrong values and servers may raise alarms. The flipped bit is chosen
so that later updates cannot correct it.

Replicas detect a flip by comparing their states. If only two replicas take part and they differ, they cannot tell which
of them is right. A flip is therefore injected only if all other replicas of the group are correct and running. None may
need a snapshot either, because a leader sends none while the replicas differ.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from paramserver.consensus.core.interface import GroupId, Status
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.numerics.types import Flat
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.state import Shard

AFTERMATH_MS = 2000
"""Wrong values may still arrive this long after the replica was rebuilt."""
TOP_BIT = 1 << 30
"""The top exponent bit of a float32. Flipping it causes an error that is too large to disappear through rounding."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryFlip:
    """A planned bit flip. It hits the group's leader if `leads` is True, and a follower otherwise."""

    at_ms: int
    group: GroupId
    leads: bool


def with_whole_log(case: Case) -> Case:
    """Keep as much of the log as a real server does, which is all of it in a simulation.

    With the few bytes that a case draws, a replica that misses one entry after a flip would need a snapshot.
    """
    runtime = replace(case.options.runtime, keep_bytes_max=RuntimeOptions().keep_bytes_max)
    return replace(case, options=replace(case.options, runtime=runtime))


@dataclass(slots=True)
class Hit:
    machine: ShardMachine
    shards: Mapping[int, Shard]
    over_us: int | None = None

    @property
    def rebuilt(self) -> bool:
        """Whether a snapshot has replaced the state, either as a repair or because the replica lagged."""
        return self.machine.shards is not self.shards


class WrongMemory:
    def __init__(self, flips: Sequence[MemoryFlip], seed: int) -> None:
        self._flips = tuple(flips)
        self._seed = seed
        self._hits: dict[GroupId, Hit] = {}

    def begin(self, cluster: Cluster) -> None:
        self._cluster = cluster
        for number, flip in enumerate(self._flips):
            source = stream(self._seed, f"memory {number}")
            cluster.scheduler.at(flip.at_ms * MS, partial(self._come, flip, source))

    def end(self) -> None:
        self._flips = ()

    @property
    def unnoticed(self) -> list[GroupId]:
        """The groups whose corrupted replica has not been rebuilt yet."""
        return [group for group, hit in self._hits.items() if not hit.rebuilt]

    def may_be_wrong(self, group: GroupId) -> bool:
        """Return whether a corrupted replica may currently cause wrong values or alarms in the group."""
        hit, now_us = self._hits.get(group), self._cluster.scheduler.now_us
        if hit is None or not hit.rebuilt:
            return hit is not None
        if hit.over_us is None:
            hit.over_us = now_us + AFTERMATH_MS * MS
        return now_us < hit.over_us

    def _come(self, flip: MemoryFlip, source: random.Random) -> None:
        if flip not in self._flips:
            return
        cluster, group = self._cluster, flip.group
        leads = cluster.leader_of(group)
        homes = next(sorted(spec.nodes.values()) for spec in cluster.groups if spec.group == group)
        hosts = [cluster.nodes[node] for node in homes]
        able = leads in homes and all(
            group in host.handles and not cluster.roster.impaired and not host.handles[group].distrusted
            for host in hosts
        )
        able = able and _can_follow_the_log([host.handles[group].status().core for host in hosts])
        target = leads if flip.leads else source.choice([node for node in homes if node != leads])
        machine = cluster.nodes[target].machines[group].inner if able and target is not None else None
        parts = _parts(machine) if isinstance(machine, ShardMachine) and not self.may_be_wrong(group) else []
        if not isinstance(machine, ShardMachine) or not parts:
            cluster.counts["spared memory flip"] += 1
            return
        what, values = source.choice(parts)
        element = source.randrange(values.size)
        _flip(values, element)
        cluster.faults["memory flip"] += 1
        cluster.trace.add("fault", f"n{target}: group {group}, element {element} of the {what} is another")
        self._hits[group] = Hit(machine, machine.shards)


def _can_follow_the_log(statuses: Sequence[Status | None]) -> bool:
    """Return whether every replica runs, and has all entries that any of them may discard."""
    running = [status for status in statuses if status is not None]
    if len(running) < len(statuses):
        return False
    return min(status.commit_index for status in running) >= max(status.snapshot_index for status in running)


def _parts(machine: ShardMachine) -> list[tuple[str, Flat]]:
    """Return the weight arrays and optimizer arrays of all initialized models, each with a description. The next
    version is computed from these arrays.
    """
    found: list[tuple[str, Flat]] = []
    for shard in machine.shards.values():
        for index, block in enumerate(shard.block_versions):
            if shard.info.is_open and block.weights is not None:
                name = f"block {shard.info.block_at(index)}"
                found.append((f"weights of {name}", block.weights))
                found += [(f"optimizer state of {name}", slot) for slot in shard.private[index].slots]
    return found


def _flip(values: Flat, element: int) -> None:
    locked = not values.flags.writeable
    values.flags.writeable = True
    values.view(np.uint32)[element] ^= np.uint32(TOP_BIT)
    values.flags.writeable = not locked

"""Checks that each replica's memory use stays within the limits in `RuntimeOptions`.

The cluster runs this check periodically instead of after every event, because memory use grows gradually.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from paramserver.consensus.core.replica.core import ReplicaCore
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.simulation.errors import Violated

if TYPE_CHECKING:
    from paramserver.consensus.simulation.node import SimulatedNode


def check_bounds(nodes: Iterable[SimulatedNode], options: RuntimeOptions) -> None:
    for node in nodes:
        for group, handle in node.handles.items():
            problem = problem_of(handle, options)
            if problem:
                raise Violated(f"node {node.node}, group {group}: {problem}")


def problem_of(handle: GroupHandle, options: RuntimeOptions) -> str:
    core = handle.core
    if not isinstance(core, ReplicaCore):
        return ""
    held, bound = core.held_messages, options.raft.held_messages_max
    if held > bound:
        return f"{held} responses are waiting for the disk, but the limit is {bound}"
    applied, bound = core.applied_bytes(), options.raft.unloaded_after_bytes
    if applied > bound:
        return f"holds {applied} bytes of applied commands in memory, at most {bound} are allowed"
    uncommitted, bound = core.uncommitted_bytes(), options.raft.uncommitted_bytes_max + options.proposal_bytes_max
    if uncommitted > bound:
        return f"holds {uncommitted} bytes uncommitted, at most {bound} are allowed"
    return ""

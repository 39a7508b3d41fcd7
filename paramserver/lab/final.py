"""Reads a model's versions, digests and weights from every replica at the end of a run.

Each replica is read directly. This works because a pull that names an exact version can be served by any replica, not
only by the leader (R1 versioned-pulls).
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass

from paramserver.admin import status
from paramserver.lab import raw
from paramserver.lab.cluster import Cluster
from paramserver.processes.errors import DeadlinePassed, ProcessError
from paramserver.wire.block_runs import shard_blocks

PULL_TIMEOUT_S = 10.0
SETTLE_TIMEOUT_S = 30.0
"""How long the replicas may take to apply the remaining committed entries after the last worker has exited."""


@dataclass(frozen=True, slots=True)
class Replica:
    """One node's copy of one block. `weights` are the bytes of its fp32 values."""

    version: int
    digest: str
    weights: bytes


@dataclass(frozen=True, slots=True)
class BlockKey:
    group: int
    block: int


@dataclass(frozen=True, slots=True)
class FinalState:
    """The final state of a model. `blocks` maps each block to its copy on each node."""

    model: int
    generation: int
    parameters: int
    blocks: Mapping[BlockKey, Mapping[int, Replica]]
    counters: Mapping[int, Mapping[str, int]]

    @property
    def versions(self) -> set[int]:
        return {copy.version for copies in self.blocks.values() for copy in copies.values()}


def read_final(cluster: Cluster, model_name: str, version: int) -> FinalState:
    """Wait until all replicas have applied `version`, and return their blocks.

    A replica that is still behind after SETTLE_TIMEOUT_S is read anyway, so that the verdict can report it.
    """
    try:
        cluster.wait_for(
            lambda: _settled(cluster, model_name, version), f"version {version} on all replicas", SETTLE_TIMEOUT_S, 0.05
        )
    except DeadlinePassed:
        pass  # The verdict reports the lagging replica.
    answers = cluster.statuses(blocks=True, timeout_s=SETTLE_TIMEOUT_S)
    model = find_model(answers, model_name)
    try:
        with closing(raw.Nodes({node.node: node.address for node in status.reached(answers)})) as nodes:
            blocks = _read_blocks(raw.Model(nodes, model_name), status.block_states(answers, model.model))
    except raw.Failed as failed:
        raise ProcessError(f"the replicas of model {model_name!r} could not be read: {failed}") from None
    return FinalState(
        model=model.model,
        generation=model.generation,
        parameters=model.parameters,
        blocks={
            key: dict(sorted(blocks[key].items())) for key in sorted(blocks, key=lambda key: (key.group, key.block))
        },
        counters={node.node: node.counters for node in status.reached(answers)},
    )


def find_model(answers: tuple[status.Answer, ...], name: str) -> status.ModelReport:
    for node in status.reached(answers):
        for model in node.models:
            if model.name == name:
                return model
    raise ProcessError(f"no server has a model named {name!r}", "did the workers create it? see their logs")


def _settled(cluster: Cluster, model_name: str, version: int) -> bool:
    """Return whether every replica has all blocks of its group at `version` or later.

    A replica that was just started has no blocks until it has applied its log.
    """
    answers = cluster.statuses(blocks=True)
    nodes = status.reached(answers)
    model = next((model for node in nodes for model in node.models if model.name == model_name), None)
    if model is None or len(nodes) < len(cluster.servers):
        return False
    states = status.block_states(answers, model.model)
    for shard in model.shards:
        hosts = [node.node for node in nodes if node.group(shard.group) is not None]
        for block in shard_blocks(shard.first_block, shard.blocks, shard.stride):
            copies = states.get((shard.group, block), {})
            if any(node not in copies or copies[node].version < version for node in hosts):
                return False
    return True


def _read_blocks(
    model: raw.Model, states: Mapping[tuple[int, int], Mapping[int, status.BlockReport]]
) -> dict[BlockKey, dict[int, Replica]]:
    """Pull each node's copy of each block, at the version that the node reported. `states` is by group and block."""
    pulls: dict[tuple[int, int, int], list[int]] = {}
    for (group, block), copies in states.items():
        for node, state in copies.items():
            pulls.setdefault((node, group, state.version), []).append(block)
    found: dict[BlockKey, dict[int, Replica]] = {}
    for (node, group, version), blocks in pulls.items():
        try:
            pulled = model.pull(node, group, PULL_TIMEOUT_S, blocks=sorted(blocks), version=version)
        except raw.Failed as failed:
            raise ProcessError(f"node {node} did not serve its blocks of group {group}: {failed}") from None
        for block in blocks:
            weights = pulled[block][1].tobytes() if block in pulled else b""
            replica = Replica(version, states[group, block][node].digest, weights)
            found.setdefault(BlockKey(group, block), {})[node] = replica
    return found

"""Generates a random model and codecs for a seed, and computes digests for comparing a data group's replicas."""

from __future__ import annotations

import random
from dataclasses import replace

from paramserver.common.checksum import digest
from paramserver.consensus.runtime.interface import StateMachine
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation.reference import Codecs
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import adam, momentum, sgd
from paramserver.numerics.types import Codec
from paramserver.server.shard.machine.commands import encode
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.rank_values import RankValues
from paramserver.server.shard.machine.state import Shard


def draw_spec(source: random.Random) -> ModelSpec:
    """Return a random model with a few small blocks."""
    return ModelSpec(
        name="simulated",
        tensors=(TensorSpec("a", (37, 61)), TensorSpec("b", (source.randrange(1, 3000),)), TensorSpec("c", ())),
        optimizer=source.choice((sgd(0.1), momentum(0.05, 0.9), adam(0.01))),
        ranks=source.choice((1, 2, 2, 3)),
        block_bytes=4096,
    )


def draw_codecs(seed: int, spec: ModelSpec) -> tuple[ModelSpec, Codecs]:
    """Choose the log's codec, and each rank's codecs for gradients and weights.

    The choices use a separate random stream, so they do not affect the seed's faults.
    """
    source = stream(seed, "codecs")
    choice = (Codec.FP32, Codec.FP32, Codec.BF16, Codec.FP16)
    logged = replace(spec, log_codec=source.choice(choice))
    push, weights = (tuple(source.choice(choice) for _ in range(spec.ranks)) for _ in range(2))
    return logged, Codecs(push, weights)


def shard_digest(machine: StateMachine) -> bytes:
    """Return a digest of a data group replica's state."""
    if not isinstance(machine, ShardMachine):
        raise Violated(f"not a shard: {machine!r}")
    return digest(
        part
        for model, shard in sorted(machine.shards.items())
        for part in (
            repr((model, shard.info.create, shard.info.view, shard.info.open_epoch, shard.info.steps)).encode(),
            *(_block_digest(shard, index) for index in range(shard.info.size)),
            *(b"" if one is None else encode(one) for one in shard.staged),
            values_digest(shard.values),
        )
    )


def _block_digest(shard: Shard, index: int) -> bytes:
    """Replicas may have hashed different versions, so their recorded digests cannot be compared."""
    block = shard.block_versions[index]
    return shard.state_digest(index, block.version, block.weights) + block.previous_crc.to_bytes(4)


def values_digest(values: RankValues) -> bytes:
    """Return a digest of the values that ranks keep on the servers. These are the values of gathers, and tracked state
    such as a scheduler's state.
    """
    gathered = [(name, sorted(one.values.items()), one.complete) for name, one in values.gathered.items()]
    return digest([repr((gathered, values.records)).encode()])

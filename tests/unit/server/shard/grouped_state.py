"""A small model with parameter groups, as the commands that build it and as a checkpoint."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np

import paramserver
from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan, encode_plan
from paramserver.server.shard.machine import commands as log
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.rank_values import AddGathered, PutState
from paramserver.wire.frames import PushKind
from paramserver.wire.protos import RankView
from paramserver.wire.records import Record
from paramserver.worker.checkpoint.contents import Checkpoint, initial_scalars

SPEC = paramserver.Spec(
    {**{f"t{at}": (1,) for at in range(300)}, "count": (2,)},
    paramserver.momentum(1.0),
    param_groups=[{"params": ["t0"], "lr": 0.5}],
    buffers=["count"],
    block_bytes=1 << 20,
).named("grouped")
MODEL = {"model": 1, "generation": 1}


def commands() -> list[bytes]:
    """Return commands that initialize the model to zeros and apply one step.

    Every tensor except t1 gets a gradient of 1, which is clipped to 0.5. The buffer becomes 1.
    """
    plan = encode_plan(StepPlan(SPEC.param_groups, max_grad_norm=500.0))
    blocks = ((0, 300, 0b10), (1, 2, 0))
    rank = {**MODEL, "rank": 0, "lease_epoch": 1}
    step = {**MODEL, "view": 1, "step": 0, "kind": PushKind.GRADIENT, "contributors": 1, "count": 1}
    all_commands = [
        log.CreateShard(**MODEL, spec=SPEC, first_block=0, blocks=2, placement_epoch=1),
        *(log.InitialBlock(**MODEL, epoch=1, block=b, elements=n, values=np.zeros(n, "f")) for b, n, _ in blocks),
        log.OpenShard(**MODEL, epoch=1),
        log.SetView(**MODEL, view=RankView(1, 0, (1,))),
        PutState(**rank, step=0, key="tracked", value=b"state"),
        AddGathered(**rank, position=0, key="loss", value=b"value"),
        *(
            log.UpdateBlock(
                **step, block=b, elements=n, values=np.ones(n, "f"), grouped=log.GroupedFields(plan, no, 1000.0)
            )
            for b, n, no in blocks
        ),
    ]
    return [bytes(log.encode(command)) for command in all_commands]


def built(payloads: list[bytes]) -> ShardMachine:
    machine = ShardMachine(1)
    for payload in payloads:
        machine.apply(SimpleNamespace(payload=payload))
    return machine


def checkpoint() -> Checkpoint:
    weights = np.arange(302, dtype=np.float32)
    weights[-1] = -np.inf
    velocity = np.concatenate([np.ones(300, "f"), np.zeros(2, "f")])
    scalars, records = initial_scalars(Layout(SPEC)), (Record("tracked", 0, 3, b"state"),)
    return Checkpoint(spec=SPEC, step=3, weights=weights, slots=(velocity,), scalars=scalars, records=records)

"""A data group leaves out the tensors that no rank has sent, also without parameter groups (S29 omitted-tensors)."""

from __future__ import annotations

from pathlib import Path

import paramserver
from paramserver.common.conditions import Condition
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.server.features import OMITTED
from paramserver.server.shard.machine.commands import UPDATE, GroupedFields, PinShard
from paramserver.server.shard.machine.machine import ShardMachine
from tests.unit.server.shard.kit import (
    MODEL,
    Log,
    Node,
    Rank,
    as_entry,
    machine_with,
    opening_commands,
    update_command,
)

SPEC = ModelSpec("m", (TensorSpec("a", (3,)), TensorSpec("b", (5,))), paramserver.adam(0.5, beta1=0.5, beta2=0.75), 2)
SNAPSHOT = Path(__file__).parents[4] / "compat" / "shard-11.snapshot"


def leading() -> Node:
    log = Log()
    log.add(*opening_commands(SPEC))
    node = Node(log)
    node.lead()
    return node


def pinned_before_an_omission() -> ShardMachine:
    pin = PinShard(model=MODEL, generation=1, number=1, step=0)
    return machine_with([*opening_commands(SPEC), pin, update_command(SPEC, 0, 0, grouped=GroupedFields(absent=0b01))])


def test_ranks_that_together_send_every_tensor_make_an_ordinary_update() -> None:
    node = leading()
    for rank in range(2):
        Rank(node, SPEC, rank).push(0, 0, absent=1 << rank)
    node.settle()
    shard = node.machine.shards[MODEL]
    assert node.log.committed[-1].payload[0] == UPDATE
    assert (shard.private[0].scalars, shard.info.create.omits) == ((0.5, 0.75), False)


def test_a_mask_is_rejected_while_a_node_could_not_apply_it() -> None:
    node = leading()
    node.leader.lacking = lambda feature: [3] if feature == OMITTED else []
    ranks = [Rank(node, SPEC, rank) for rank in range(2)]
    ranks[0].push(0, 0, absent=0b01)
    node.settle()
    assert [rank.replies.refusal.condition for rank in ranks] == [Condition.OLDER_SERVER] * 2
    assert node.versions() == [0]


def test_a_snapshot_of_format_11_keeps_the_scalars_of_each_tensor_and_of_the_pin() -> None:
    assert b"".join(map(bytes, pinned_before_an_omission().snapshot())) == SNAPSHOT.read_bytes()
    machine = ShardMachine(1)
    machine.restore(iter([memoryview(SNAPSHOT.read_bytes())]))
    shard = machine.shards[MODEL]
    assert shard.info.create.omits
    assert (shard.kept[0].scalars, shard.private[0].scalars) == ((1, 1), (1, 1, 0.5, 0.75))
    machine.apply(as_entry(update_command(SPEC, 0, 1, grouped=GroupedFields(absent=0b10))))
    assert shard.private[0].scalars == (0.5, 0.75), "equal counts share their scalars again"

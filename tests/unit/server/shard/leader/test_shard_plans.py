"""A data group applies the plan of a model without parameter groups, once all nodes can (S14 one-plan)."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import paramserver
from paramserver.common.conditions import Condition
from paramserver.model.grouped_update import NORM_MARK
from paramserver.model.plan import StepPlan, encode_plan
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.server.features import ALL_PLANS
from paramserver.server.shard.machine.commands import GroupedFields, HoldShard, SetRate
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.snapshots import MAGIC_10, MAGIC_11
from tests.unit.server.shard.kit import MODEL, Log, Node, Rank, as_entry, machine_with, opening_commands, update_command

SPEC = ModelSpec("m", (TensorSpec("a", (3,)), TensorSpec("b", (5,))), paramserver.adam(0.5, beta1=0.5, beta2=0.75), 2)
GROUPED = replace(SPEC, param_groups=SPEC.groups)
CLIPS = encode_plan(StepPlan(max_grad_norm=1.0))
OWN_RATE = StepPlan(SPEC.groups, explicit_rates=(0,))
NEW_RATE = (
    HoldShard(model=MODEL, generation=1, number=1, step=0),
    SetRate(model=MODEL, generation=1, number=1, step=0, learning_rate=0.25),
)
SNAPSHOT = Path(__file__).parents[4] / "compat" / "shard-11-norm.snapshot"


def leading(spec: ModelSpec, *commands) -> Node:
    log = Log()
    log.add(*opening_commands(spec), *commands)
    node = Node(log)
    node.lead()
    return node


def pushed(node: Node, spec: ModelSpec, *plans: bytes) -> list[Rank]:
    ranks = [Rank(node, spec, rank) for rank in range(2)]
    for rank, plan in zip(ranks, plans, strict=False):
        rank.push(0, 0, plan=plan)
    node.settle()
    return ranks


def snapshot_of(machine: ShardMachine) -> bytes:
    return b"".join(map(bytes, machine.snapshot()))


def clipped_once() -> ShardMachine:
    return machine_with([*opening_commands(SPEC), update_command(SPEC, 0, 0, grouped=GroupedFields(CLIPS, norm=3.0))])


def test_a_plan_is_rejected_while_a_node_could_not_apply_it() -> None:
    node = leading(SPEC)
    node.leader.lacking = lambda feature: [3] if feature == ALL_PLANS else []
    assert pushed(node, SPEC, CLIPS)[0].replies.refusal.condition == Condition.OLDER_SERVER
    pushed(node, SPEC, *[encode_plan(StepPlan(tracked="rng"))] * 2)
    assert node.versions() == [1], "the names of tracked objects are not logged, so they need no feature"
    assert not node.machine.shards[MODEL].info.needs_all_plans


def test_a_snapshot_keeps_the_norm_until_a_step_has_none() -> None:
    assert snapshot_of(clipped_once()) == SNAPSHOT.read_bytes()
    machine = ShardMachine(1)
    machine.restore(iter([memoryview(SNAPSHOT.read_bytes())]))
    shard = machine.shards[MODEL]
    assert (shard.block_versions[0].norm, shard.private[0].scalars) == (3, (NORM_MARK, 3, 0.5, 0.75))
    machine.apply(as_entry(update_command(SPEC, 0, 1)))
    assert shard.private[0].scalars == (0.25, 0.5625)
    assert shard.info.needs_all_plans, "the log may still have the clipped step"


def test_a_changed_rate_of_groups_keeps_older_servers_from_reading_the_snapshot() -> None:
    for spec, magic in ((SPEC, MAGIC_10), (GROUPED, MAGIC_11)):
        assert snapshot_of(machine_with([*opening_commands(spec), *NEW_RATE])).startswith(magic)


def test_ranks_may_differ_in_naming_the_rate_of_the_spec_only_while_it_is_the_current_rate() -> None:
    """A worker of 0.12.0 never sends `explicit_rates`."""
    plans = encode_plan(OWN_RATE), encode_plan(replace(OWN_RATE, explicit_rates=()))
    pushed(node := leading(GROUPED), GROUPED, *plans)
    assert node.versions() == [1]
    ranks = pushed(node := leading(GROUPED, *NEW_RATE), GROUPED, *plans)
    assert node.versions() == [0]
    assert "rank 0 has passed it, rank 1 has omitted it" in str(ranks[0].replies.refusal)

"""The work for one model's step does not depend on how many other models its group has."""

import cProfile
import pstats
from dataclasses import replace

from paramserver.server.shard.machine.commands import DeleteShard, PinShard, UnpinShard
from paramserver.server.shard.machine.machine import ShardMachine
from tests.unit.server.shard.kit import (
    GROUP,
    MODEL,
    Rank,
    as_entry,
    model_spec,
    opening_commands,
    started,
    update_command,
)


def calls_per_step(others: int) -> int:
    node, spec = started(ranks=1)
    node.log.add(*(replace(one, model=100 + number) for number in range(others) for one in opening_commands(spec)))
    node.apply()
    rank = Rank(node, spec)
    for step in range(2):
        with cProfile.Profile() as profile:
            rank.push(step, 0, 1, 2)
            node.settle()
            node.machine.size_bytes()  # The runtime calls this after each batch of entries.
    assert node.versions() == [2, 2, 2]
    return pstats.Stats(profile).total_calls


def test_idle_models_add_no_calls_to_a_step() -> None:
    assert calls_per_step(100) < calls_per_step(1) + 50


def test_size_is_the_sum_of_all_shards_after_every_command_and_a_restore() -> None:
    """Three models take turns at being created, pinned, updated, unpinned and deleted."""
    spec, machine, sizes = model_spec(), ShardMachine(GROUP), set()
    commands = [
        *opening_commands(spec),
        PinShard(model=MODEL, generation=1, number=1, step=0),
        update_command(spec, 0, 0),
        UnpinShard(model=MODEL, generation=1, number=1),
        DeleteShard(model=MODEL, generation=1, settled=0),
    ]
    for command in commands:
        for model in (1, 2, 3):
            machine.apply(as_entry(replace(command, model=model)))
            restored = ShardMachine(GROUP)
            restored.restore(memoryview(bytes(chunk)) for chunk in machine.snapshot())
            for one in machine, restored:
                assert one.size_bytes() == sum(shard.size_bytes() for shard in one.shards.values())
            sizes.add(machine.size_bytes())
    assert sizes >= {0, 3 * 8 * spec.parameters}
    assert max(sizes) > 3 * 8 * spec.parameters

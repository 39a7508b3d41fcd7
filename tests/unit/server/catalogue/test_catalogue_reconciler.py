"""Group 0's intent, carried into data groups."""

import asyncio
from dataclasses import replace
from typing import Any

from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.server.catalogue.reconciler import (
    AT_ONCE_MAX,
    COMMANDS_MAX,
    URGENT_MAX,
    Report,
    ShardReconciler,
    ShardReply,
)
from paramserver.server.catalogue.state import ModelRecord, ShardRecord
from paramserver.wire.protos import RankView

SPEC = ModelSpec(name="m", tensors=(TensorSpec("t", (2048,)),), optimizer=sgd(0.1), ranks=1, block_bytes=4096)


def model_of(number: int) -> ModelRecord:
    return ModelRecord(
        model=number,
        generation=1,
        spec=SPEC,
        shards=(ShardRecord(1, 0, 2),),
        placement_epoch=1,
        view=RankView(1, 0, (0,)),
        leases=(),
        created=frozenset({1}),
    )


def test_a_new_leader_does_first_what_is_asked_for() -> None:
    """Whoever opened a model after a failover waited until all others had been gone through."""

    async def scenario() -> int:
        models = {number: model_of(number) for number in range(1, 301)}
        done = 0

        async def execute(group: int, command: Any) -> ShardReply:
            nonlocal done
            await asyncio.sleep(0)
            done += 1
            return ShardReply(ok=True, view=1)

        async def created(_: Report) -> None:
            return None

        reconciler = ShardReconciler(lambda: models, execute, created)
        reconciler.poke_all()
        await asyncio.sleep(0)
        await reconciler.everywhere(300, lambda group: group.view >= 1)
        seen = done
        await asyncio.gather(*(reconciler.everywhere(number, lambda group: group.view >= 1) for number in models))
        assert done == 300
        return seen

    assert asyncio.run(scenario()) <= 2 * (COMMANDS_MAX + URGENT_MAX)


def test_only_models_of_which_something_was_decided_are_looked_at() -> None:
    async def scenario() -> list[int]:
        models = {number: model_of(number) for number in range(1, 301)}

        async def execute(group: int, command: Any) -> ShardReply:
            return ShardReply(ok=True, view=command.view.number)

        async def created(_: Report) -> None:
            return None

        poked: list[int] = []

        class Counted(ShardReconciler):
            def poke(self, model: int) -> None:
                poked.append(model)
                super().poke(model)

        reconciler = Counted(lambda: models, execute, created)
        reconciler.poke_all()
        assert len(poked) == AT_ONCE_MAX, "heartbeats come between"
        for _ in models:
            await asyncio.sleep(0)
        assert set(poked) == set(models)
        poked.clear()
        models = {**models, 7: replace(models[7], view=RankView(2, 0, (1,)))}
        reconciler.poke_all()
        await reconciler.everywhere(7, lambda group: group.view >= 2)
        return poked

    assert set(asyncio.run(scenario())) == {7}


def test_a_group_that_has_confirmed_everything_is_left_alone_while_another_is_awaited() -> None:
    """It was driven again and again without a pause: a leader of group 0 that waited for one group spun (found by the
    simulator, whole-system seed 0)."""

    async def scenario() -> tuple[int, list[Any]]:
        slow = asyncio.Event()
        model = ModelRecord(
            model=1,
            generation=1,
            spec=SPEC,
            shards=(ShardRecord(1, 0, 1), ShardRecord(2, 1, 1)),
            placement_epoch=1,
            view=RankView(1, 0, (0,)),
            leases=(),
        )

        async def execute(group: int, command: Any) -> ShardReply:
            if group == 2:
                await slow.wait()
            return ShardReply(ok=True, view=1)

        async def created(_: Report) -> None:
            return None

        turns = 0

        class Counted(ShardReconciler):
            def poke(self, model: int) -> None:
                nonlocal turns
                turns += 1
                super().poke(model)

        reconciler = Counted(lambda: {1: model}, execute, created)
        waiting = asyncio.create_task(reconciler.everywhere(1, lambda group: group.view >= 1))
        for _ in range(200):
            await asyncio.sleep(0)
        seen = turns
        slow.set()
        return seen, await waiting

    turns, confirmed = asyncio.run(scenario())
    assert turns < 10
    assert [one.view for one in confirmed] == [1, 1]

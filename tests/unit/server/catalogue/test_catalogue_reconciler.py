"""The reconciler, which propagates the metadata group's decisions to the data groups."""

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


def test_new_leader_reconciles_requested_models_first() -> None:
    """After a failover with 300 models, a client waits for the last one. It is served without waiting for all the
    others.
    """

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


def test_reconciler_revisits_only_changed_models() -> None:
    """The first pass visits 300 models in batches. After one model's view changes, the next pass visits only that
    model.
    """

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
        assert len(poked) == AT_ONCE_MAX, "batching leaves time for heartbeats"
        for _ in models:
            await asyncio.sleep(0)
        assert set(poked) == set(models)
        poked.clear()
        models = {**models, 7: replace(models[7], view=RankView(2, 0, (1,)))}
        reconciler.poke_all()
        await reconciler.everywhere(7, lambda group: group.view >= 2)
        return poked

    assert set(asyncio.run(scenario())) == {7}


def test_reconciler_does_not_spin_while_waiting_for_a_slow_group() -> None:
    """One group has confirmed and the other is slow. The reconciler waits instead of looping over the first group
    (whole-system simulator seed 0).
    """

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
    assert [group.view for group in confirmed] == [1, 1]

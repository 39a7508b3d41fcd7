"""The reconciler's concurrency slots, which prioritize the models that a client is waiting for."""

import asyncio

from paramserver.server.catalogue.slots import ModelSlots


def test_requested_model_skips_the_queue() -> None:
    """Models 0 and 1 occupy the regular slots. Model 5 is requested and starts immediately, ahead of models 2 to 4."""

    async def scenario() -> list[int]:
        slots, order, release = ModelSlots(2, 1), [], asyncio.Event()

        async def work(model: int) -> None:
            async with slots.take(model):
                order.append(model)
                await release.wait()

        tasks = [asyncio.create_task(work(model)) for model in range(6)]
        await asyncio.sleep(0)
        with slots.wanted(5):
            await asyncio.sleep(0)
            started_before_release = list(order)
            release.set()
            await asyncio.gather(*tasks)
        return [len(started_before_release), *order]

    assert asyncio.run(scenario()) == [3, 0, 1, 5, 2, 3, 4]


def test_cancelled_task_does_not_leak_its_slot() -> None:
    """Tasks are cancelled while waiting for, holding or receiving the only slot. The last task still runs."""

    async def scenario() -> list[int]:
        slots, order, release = ModelSlots(1, 0), [], asyncio.Event()

        async def work(model: int) -> None:
            async with slots.take(model):
                order.append(model)
                await release.wait()

        holder, waiting, granted, last = (asyncio.create_task(work(model)) for model in range(4))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.sleep(0)
        holder.cancel()  # The slot passes to the next task, which is then cancelled too.
        await asyncio.wait({holder})
        granted.cancel()
        release.set()
        await asyncio.gather(last)
        await asyncio.gather(holder, waiting, granted, return_exceptions=True)
        return order

    assert asyncio.run(scenario())[-1] == 3

"""What somebody waits for does not wait for what nobody does."""

import asyncio

from paramserver.server.catalogue.slots import ModelSlots


def test_a_wanted_model_goes_before_those_that_came_first() -> None:
    async def scenario() -> list[int]:
        slots, order, go_on = ModelSlots(2, 1), [], asyncio.Event()

        async def work(model: int) -> None:
            async with slots.take(model):
                order.append(model)
                await go_on.wait()

        tasks = [asyncio.create_task(work(model)) for model in range(6)]
        await asyncio.sleep(0)
        with slots.wanted(5):
            await asyncio.sleep(0)
            first = list(order)
            go_on.set()
            await asyncio.gather(*tasks)
        return [len(first), *order]

    assert asyncio.run(scenario()) == [3, 0, 1, 5, 2, 3, 4]


def test_whoever_gives_up_takes_no_slot() -> None:
    async def scenario() -> list[int]:
        slots, order, go_on = ModelSlots(1, 0), [], asyncio.Event()

        async def work(model: int) -> None:
            async with slots.take(model):
                order.append(model)
                await go_on.wait()

        holder, waiting, granted, last = (asyncio.create_task(work(model)) for model in range(4))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.sleep(0)
        holder.cancel()  # its slot goes to the next, who is cancelled before it runs
        await asyncio.wait({holder})
        granted.cancel()
        go_on.set()
        await asyncio.gather(last)
        await asyncio.gather(holder, waiting, granted, return_exceptions=True)
        return order

    assert asyncio.run(scenario())[-1] == 3

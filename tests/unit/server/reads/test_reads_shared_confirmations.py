"""Concurrent reads share a confirmation that begins after they arrive (R9 shared-confirmations)."""

from __future__ import annotations

import asyncio
import random

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.interface import ReadIndex, Refused
from paramserver.server.calls.pace import TURNS_PER_ITERATION, Pace
from paramserver.server.peers.groups import Hosted
from paramserver.server.reads.freshness import ROUND_S
from tests.unit import skipping
from tests.unit.server.reads.reads_helpers import GROUP, REPLICA, Handle, World

OTHER = GROUP + 1


async def started(*reads):
    tasks = [asyncio.ensure_future(read) for read in reads]
    for _ in range(10):
        await asyncio.sleep(0)
    return tasks


def test_reads_that_arrive_during_a_round_share_the_next_one(monkeypatch):
    monkeypatch.setattr("paramserver.server.reads.freshness.ROUND_S", 3600)

    async def main():
        world = World()
        first = await started(*(world.freshness.confirm(GROUP) for _ in range(3)))
        later = [task for _ in range(3) for task in await started(world.freshness.confirm(GROUP))]
        assert len(world.handle.read_requests) == 1
        world.handle.read_requests[0](ReadIndex(7, 0))
        await started()
        assert [task.done() for task in first + later] == [True] * 3 + [False] * 3
        world.handle.read_requests[1](ReadIndex(9, 0))
        assert [one.index for one in await asyncio.gather(*first, *later)] == [7] * 3 + [9] * 3
        assert len(world.handle.read_requests) == 2

    skipping.run(main())


def test_a_group_that_never_responds_does_not_hold_up_another():
    async def main():
        world, other = World(), Handle()
        other.answer = ReadIndex(3, 0)
        world.groups.hosted[OTHER] = Hosted(OTHER, REPLICA, other, None)
        (stuck,) = await started(world.freshness.confirm(GROUP))
        assert (await world.freshness.confirm(OTHER)).index == 3
        assert not stuck.done()
        stuck.cancel()

    skipping.run(main())


@pytest.mark.parametrize("seed", range(20))
def test_every_read_gets_an_index_that_was_requested_after_it_arrived(seed):
    """Reads of two groups arrive, are cancelled, and get responses or rejections in any order.

    A group's index is the number of the request, so a read that joins an earlier request gets too low an index.
    """

    async def main():
        source, world = random.Random(seed), World()
        handles = {GROUP: world.handle, OTHER: Handle()}
        world.groups.hosted[OTHER] = Hosted(OTHER, REPLICA, handles[OTHER], None)

        async def read(groups):
            least = {group: len(handles[group].read_requests) for group in groups}
            try:
                found = await world.freshness.confirm_all(groups)
            except Refusal as refusal:
                return refusal.reason is Reason.UNCONFIRMED
            return all(found[group].index >= least[group] for group in groups)

        reads, responded = [], set()
        for event in range(400):
            if event < 200 and source.random() < 0.5:
                reads.append(asyncio.ensure_future(read(source.sample(list(handles), source.randint(1, 2)))))
            if source.random() < 0.02 and reads:
                source.choice(reads).cancel()
            requests = {(group, at) for group, one in handles.items() for at in range(len(one.read_requests))}
            if requests - responded and source.random() < 0.7:
                responded.add(request := source.choice(sorted(requests - responded)))
                outcome = Refused(0, 4) if source.random() < 0.1 else ReadIndex(request[1], 0)
                handles[request[0]].read_requests[request[1]](outcome)
            await asyncio.sleep(2 * ROUND_S if source.random() < 0.05 else 0)
        assert all(task.cancelled() or task.result() for task in reads)

    skipping.run(main())


def test_a_burst_of_lookups_is_spread_over_iterations_in_order():
    async def main():
        pace, served, loop = Pace(), [], asyncio.get_running_loop()
        per_iteration = []

        async def look_up(number):
            await pace.turn()
            served.append(number)

        def count():
            per_iteration.append(len(served) - sum(per_iteration))
            loop.call_soon(count)

        tasks = [asyncio.ensure_future(look_up(number)) for number in range(100)]
        loop.call_soon(count)
        tasks[50].cancel()
        await asyncio.wait(tasks)
        assert served == [number for number in range(100) if number != 50]
        assert max(per_iteration) == TURNS_PER_ITERATION

    asyncio.run(main())

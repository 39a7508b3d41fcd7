"""A handle lends its sets of lanes to one lookup at a time, and opens only a limited number."""

import asyncio
from types import SimpleNamespace

from paramserver.worker.tables.lane_sets import SETS_MAX, LaneSet, LaneSets
from tests.unit import skipping

PATIENCE_S = 1000


class Servers:
    def __init__(self, *, offer=True):
        self.sets = LaneSets(SimpleNamespace(call_soon=asyncio.get_running_loop().call_soon))
        self.offer, self.opened, self.closed = offer, 0, 0
        self.responds = asyncio.Event()
        self.responds.set()

    async def open(self):
        self.opened += 1
        await self.responds.wait()
        lanes = LaneSet([], served=True)
        lanes.closing.callback(lambda: setattr(self, "closed", self.closed + 1))
        return lanes if self.offer else None

    def take(self):
        return self.sets.take(self.open, PATIENCE_S)


def test_many_lookups_share_a_limited_number_of_sets_in_order():
    async def main():
        servers, in_use, order = Servers(), set(), []

        async def look_up(number):
            await asyncio.sleep(number / 100)
            lanes = await servers.take()
            assert lanes not in in_use
            in_use.add(lanes)
            order.append(number)
            await asyncio.sleep(10)
            in_use.remove(lanes)
            servers.sets.give_back(lanes, reusable=True)

        await asyncio.gather(*map(look_up, range(5 * SETS_MAX)))
        assert order == sorted(order)
        assert 1 < servers.opened <= SETS_MAX
        servers.sets.close()
        assert servers.closed == servers.opened

    skipping.run(main())


def test_lookups_do_not_wait_for_a_server_that_offers_no_lane():
    async def main():
        servers = Servers(offer=False)
        began_s = asyncio.get_running_loop().time()
        assert await asyncio.gather(servers.take(), servers.take()) == [None, None]
        assert asyncio.get_running_loop().time() - began_s < PATIENCE_S

    skipping.run(main())


def test_only_the_first_lookup_waits_for_a_silent_server():
    async def main():
        servers, clock = Servers(), asyncio.get_running_loop().time
        servers.responds.clear()
        began_s = clock()
        assert [await servers.take() for _ in range(3)] == [None] * 3
        assert clock() - began_s < 2 * PATIENCE_S
        servers.responds.set()
        await asyncio.sleep(1)
        assert await servers.take() is not None
        assert servers.opened == 1

    skipping.run(main())


def test_a_cancelled_lookup_leaves_its_set_to_the_next():
    async def main():
        servers = Servers()
        for iterations in range(1, 8):
            waiting = asyncio.ensure_future(servers.take())
            for _ in range(iterations):
                await asyncio.sleep(0)
            if not waiting.cancel():
                servers.sets.give_back(waiting.result(), reusable=True)
            await asyncio.sleep(1)
            servers.sets.give_back(await servers.take(), reusable=False)
            assert servers.closed == servers.opened

    skipping.run(main())

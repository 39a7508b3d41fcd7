"""A handle lends its connections to one lookup at a time, and opens only a limited number."""

import asyncio
from types import SimpleNamespace

import pytest

from paramserver.worker.tables.connection_pool import LATE_S, PAIRS_MAX, ConnectionPool, NoConnection, shared_pool
from paramserver.worker.tables.server_choice import Servers
from paramserver.worker.transport.prepared_connections import Silent, Waiter
from tests.unit import skipping

PATIENCE_S = 1000


class Connection:
    address, rows_bytes_max = "server", 1

    def __init__(self, server):
        self.server, self.owes = server, False

    async def send(self, *_):
        self.owes = True

    async def receive(self, waiter):
        try:
            await asyncio.wait_for(self.server.responds.wait(), waiter.patience_s)
        except TimeoutError:
            raise Silent from None
        self.owes = False

    def close(self):
        self.server.closed += 1


class Server:
    def __init__(self, *, offer=True):
        thread = SimpleNamespace(call_soon=asyncio.get_running_loop().call_soon)
        self.pool = ConnectionPool(thread, Servers("server", "", (0,)), self.open)
        self.offer, self.opened, self.closed = offer, 0, 0
        self.responds = asyncio.Event()
        self.responds.set()

    async def open(self, _address):
        self.opened += 1
        await self.responds.wait()
        return Connection(self) if self.offer else None

    def take(self):
        return self.pool.take(Waiter(PATIENCE_S))


def test_many_lookups_share_a_limited_number_of_connections_in_order():
    async def main():
        server, in_use, order = Server(), set(), []

        async def look_up(number):
            await asyncio.sleep(number / 100)
            pair = await server.take()
            assert pair not in in_use
            in_use.add(pair)
            order.append(number)
            await asyncio.sleep(10)
            in_use.remove(pair)
            server.pool.give_back(pair)

        await asyncio.gather(*map(look_up, range(5 * PAIRS_MAX)))
        assert order == sorted(order)
        assert server.opened == PAIRS_MAX
        server.pool.close()
        await asyncio.sleep(1)
        assert server.closed == server.opened

    skipping.run(main())


def test_a_queue_that_moves_is_not_taken_for_a_silent_server():
    async def main():
        server = Server()

        async def look_up():
            pair = await server.take()
            await asyncio.sleep(PATIENCE_S / 2)
            server.pool.give_back(pair)

        await asyncio.gather(*(look_up() for _ in range(10 * PAIRS_MAX)))
        assert server.opened == PAIRS_MAX

    skipping.run(main())


def test_a_shared_pool_is_closed_by_its_last_user():
    async def main():
        server, key = Server(), object()
        first, second = (shared_pool(key, lambda: server.pool), shared_pool(key, lambda: None))
        first.give_back(await first.take(Waiter(PATIENCE_S)))
        first.release()
        assert (second is first, server.closed) == (True, 0)
        second.release()
        assert server.closed == 1
        assert shared_pool(key, lambda: Server().pool) is not first

    skipping.run(main())


def test_lookups_do_not_wait_for_a_server_that_offers_no_connection():
    async def main():
        server = Server(offer=False)
        began_s = asyncio.get_running_loop().time()
        errors = await asyncio.gather(server.take(), server.take(), return_exceptions=True)
        assert [error.unavailable for error in errors] == ["server", "server"]
        with pytest.raises(NoConnection):
            await server.take()
        assert asyncio.get_running_loop().time() - began_s < PATIENCE_S
        assert server.opened == 1

    skipping.run(main())


def test_a_silent_server_gets_one_attempt_to_open_a_connection():
    async def main():
        server = Server()
        server.responds.clear()
        for _ in range(3):
            with pytest.raises(Silent):
                await server.take()
        server.responds.set()
        assert await server.take() is not None
        assert server.opened == 1

    skipping.run(main())


@pytest.mark.parametrize(("late_s", "closed"), [(LATE_S / 2, 0), (2 * LATE_S, 1)])
def test_a_connection_is_reused_only_after_its_late_response(late_s, closed):
    async def main():
        server = Server()
        abandoned = await server.take()
        await abandoned.reader.send()
        server.responds.clear()
        server.pool.give_back(abandoned)
        await asyncio.sleep(late_s)
        server.responds.set()
        await asyncio.sleep(1)
        pair = await server.take()
        assert not pair.owes
        assert (server.closed, pair is abandoned) == (closed, not closed)

    skipping.run(main())


def test_a_cancelled_lookup_leaves_its_connection_to_the_next():
    async def main():
        for iterations in range(1, 8):
            server = Server()
            waiting = asyncio.ensure_future(server.take())
            for _ in range(iterations):
                await asyncio.sleep(0)
            if not waiting.cancel():
                server.pool.give_back(waiting.result())
            await asyncio.sleep(1)
            assert await server.take() is not None
            assert server.opened == 1

    skipping.run(main())


def test_the_pool_takes_back_what_an_interrupted_lookup_kept(monkeypatch):
    async def main():
        server, interrupted = Server(), Waiter(PATIENCE_S)
        kept = await server.pool.take(interrupted)
        waiting = asyncio.ensure_future(server.take())
        await asyncio.sleep(1)
        assert not waiting.done()
        interrupted.is_over = True
        assert (await waiting, server.opened) == (kept, 1)

    monkeypatch.setattr("paramserver.worker.tables.connection_pool.PAIRS_MAX", 1)
    skipping.run(main())

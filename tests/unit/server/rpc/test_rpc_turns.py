"""Pulls that can wait: in which order they send their blocks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest

from paramserver.server.rpc import turns as turns_module
from paramserver.server.rpc.turns import Turns
from tests.unit import skipping


class Pull:
    """Sends `blocks` blocks. Its reader takes each when it is told to, or at once."""

    def __init__(self, turns: Turns, sent: list[str], name: str, *, reads: bool = True) -> None:
        self.place = turns.join()
        self.name = name
        self.reads = asyncio.Event()
        if reads:
            self.reads.set()
        self.told = asyncio.Event()
        self._turns = turns
        self._sent = sent

    async def send(self, blocks: int) -> None:
        for _ in range(blocks):
            async with self._turns.turn(self.place, self._tell):
                self._sent.append(self.name)
                await self.reads.wait()

    async def _tell(self) -> None:
        self.told.set()


def run(story: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def whole() -> None:
        async with asyncio.timeout(60):
            await story()

    skipping.run(whole())


async def until(true: Callable[[], bool]) -> None:
    while not true():  # noqa: ASYNC110 (turns of the loop are what is waited for)
        await asyncio.sleep(0)


def test_pulls_that_came_first_are_done_first() -> None:
    async def story() -> None:
        sent: list[str] = []
        turns = Turns()
        begun, first, second = (Pull(turns, sent, name) for name in "abc")
        begun.reads.clear()
        working: list[Awaitable[None]] = [asyncio.create_task(begun.send(1))]
        await until(lambda: bool(sent))
        working += [asyncio.create_task(second.send(3)), asyncio.create_task(first.send(3))]
        await asyncio.sleep(0)
        begun.reads.set()
        await asyncio.gather(*working)
        assert "".join(sent) in ("abbbccc", "abcbbcc"), "the next turn may be given before a pull asks for it again"

    run(story)


def test_a_reader_that_takes_nothing_holds_up_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns_module, "SLOW_S", 0.01)

    async def story() -> None:
        sent: list[str] = []
        turns = Turns()
        stands, goes = Pull(turns, sent, "s", reads=False), Pull(turns, sent, "g")
        standing = asyncio.create_task(stands.send(1))
        await until(lambda: bool(sent))
        await goes.send(3)
        assert sent == ["s", "g", "g", "g"]
        stands.reads.set()
        await standing
        await goes.send(1)

    run(story)


def test_a_pull_that_is_given_up_gives_its_turn_on() -> None:
    async def story() -> None:
        sent: list[str] = []
        turns = Turns()
        writes, waits, last = (Pull(turns, sent, name) for name in "wxl")
        writes.reads.clear()
        writing = asyncio.create_task(writes.send(1))
        await until(lambda: bool(sent))
        waiting, lasting = asyncio.create_task(waits.send(1)), asyncio.create_task(last.send(1))
        await asyncio.sleep(0)
        waiting.cancel()
        writing.cancel()
        await asyncio.gather(waiting, writing, return_exceptions=True)
        await lasting
        assert sent == ["w", "l"]

    run(story)


def test_a_pull_that_waits_is_told_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns_module, "TELL_AFTER_S", 0.0)
    monkeypatch.setattr(turns_module, "SLOW_S", 60.0)

    async def story() -> None:
        sent: list[str] = []
        turns = Turns()
        writes, waits = Pull(turns, sent, "a", reads=False), Pull(turns, sent, "b")
        writing = asyncio.create_task(writes.send(1))
        await until(lambda: bool(sent))
        waiting = asyncio.create_task(waits.send(1))
        await waits.told.wait()
        assert sent == ["a"]
        writes.reads.set()
        await asyncio.gather(writing, waiting)

    run(story)


def test_a_reader_that_does_not_take_that_it_has_to_wait_holds_up_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns_module, "TELL_AFTER_S", 0.0)
    monkeypatch.setattr(turns_module, "SLOW_S", 60.0)

    async def story() -> None:
        sent: list[str] = []
        turns = Turns()
        telling, takes = asyncio.Event(), asyncio.Event()

        async def tell() -> None:
            telling.set()
            await takes.wait()

        async def send(name: str, tell: Callable[[], Awaitable[None]]) -> None:
            async with turns.turn(turns.join(), tell):
                sent.append(name)

        writes = Pull(turns, sent, "w", reads=False)
        writing = asyncio.create_task(writes.send(1))
        await until(lambda: bool(sent))
        standing, going = asyncio.create_task(send("s", tell)), asyncio.create_task(send("g", _nothing))
        await telling.wait()
        monkeypatch.setattr(turns_module, "SLOW_S", 0.01)
        writes.reads.set()
        await going
        assert sent == ["w", "g"]
        takes.set()
        await asyncio.gather(writing, standing)
        assert sent == ["w", "g", "s"]

    run(story)


async def _nothing() -> None:
    pass

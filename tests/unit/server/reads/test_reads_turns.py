"""The order in which low-priority pulls take turns to send their blocks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest

from paramserver.server.reads import turns as turns_module
from paramserver.server.reads.turns import Turns
from tests.unit import skipping


class Pull:
    """A mock pull whose client reads blocks while `reads` is set. `notified` is set when it gets a wait notice."""

    def __init__(self, turns: Turns, sent: list[str], name: str, *, reads: bool = True) -> None:
        self.place = turns.join()
        self.name = name
        self.reads = asyncio.Event()
        if reads:
            self.reads.set()
        self.notified = asyncio.Event()
        self._turns = turns
        self._sent = sent

    async def send(self, blocks: int) -> None:
        for _ in range(blocks):
            async with self._turns.turn(self.place, self._notify):
                self._sent.append(self.name)
                await self.reads.wait()

    async def _notify(self) -> None:
        self.notified.set()


def run(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(60):
            await scenario()

    skipping.run(main())


async def until(true: Callable[[], bool]) -> None:
    while not true():  # noqa: ASYNC110 (this waits for event loop iterations)
        await asyncio.sleep(0)


def test_pulls_finish_in_arrival_order() -> None:
    """Pull b joins before pull c but starts sending after it. Pull b still finishes first."""

    async def scenario() -> None:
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

    run(scenario)


def test_stalled_reader_does_not_block_other_pulls(monkeypatch: pytest.MonkeyPatch) -> None:
    """One client never reads its block. After `SLOW_S`, another pull sends all three of its blocks."""
    monkeypatch.setattr(turns_module, "SLOW_S", 0.01)

    async def scenario() -> None:
        sent: list[str] = []
        turns = Turns()
        stalled, healthy = Pull(turns, sent, "s", reads=False), Pull(turns, sent, "g")
        stalled_task = asyncio.create_task(stalled.send(1))
        await until(lambda: bool(sent))
        await healthy.send(3)
        assert sent == ["s", "g", "g", "g"]
        stalled.reads.set()
        await stalled_task
        await healthy.send(1)

    run(scenario)


def test_cancelled_pull_passes_its_turn_on() -> None:
    """The sending pull and the next waiting pull are cancelled. The third pull then sends."""

    async def scenario() -> None:
        sent: list[str] = []
        turns = Turns()
        writes, waits, last = (Pull(turns, sent, name) for name in "wxl")
        writes.reads.clear()
        writing = asyncio.create_task(writes.send(1))
        await until(lambda: bool(sent))
        waiting, last_task = asyncio.create_task(waits.send(1)), asyncio.create_task(last.send(1))
        await asyncio.sleep(0)
        waiting.cancel()
        writing.cancel()
        await asyncio.gather(waiting, writing, return_exceptions=True)
        await last_task
        assert sent == ["w", "l"]

    run(scenario)


def test_waiting_pull_gets_a_wait_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    """One pull holds the turn. A second pull is notified that it must wait, before it sends any block."""
    monkeypatch.setattr(turns_module, "TELL_AFTER_S", 0.0)
    monkeypatch.setattr(turns_module, "SLOW_S", 60.0)

    async def scenario() -> None:
        sent: list[str] = []
        turns = Turns()
        writes, waits = Pull(turns, sent, "a", reads=False), Pull(turns, sent, "b")
        writing = asyncio.create_task(writes.send(1))
        await until(lambda: bool(sent))
        waiting = asyncio.create_task(waits.send(1))
        await waits.notified.wait()
        assert sent == ["a"]
        writes.reads.set()
        await asyncio.gather(writing, waiting)

    run(scenario)


def test_unread_wait_notice_does_not_block_other_pulls(monkeypatch: pytest.MonkeyPatch) -> None:
    """A pull stalls while it sends its wait notice. A later pull goes first, and the stalled pull finishes
    afterwards.
    """
    monkeypatch.setattr(turns_module, "TELL_AFTER_S", 0.0)
    monkeypatch.setattr(turns_module, "SLOW_S", 60.0)

    async def scenario() -> None:
        sent: list[str] = []
        turns = Turns()
        notifying, notice_read = asyncio.Event(), asyncio.Event()

        async def notify() -> None:
            notifying.set()
            await notice_read.wait()

        async def send(name: str, notify: Callable[[], Awaitable[None]]) -> None:
            async with turns.turn(turns.join(), notify):
                sent.append(name)

        writes = Pull(turns, sent, "w", reads=False)
        writing = asyncio.create_task(writes.send(1))
        await until(lambda: bool(sent))
        stalled_task, healthy_task = asyncio.create_task(send("s", notify)), asyncio.create_task(send("g", _nothing))
        await notifying.wait()
        monkeypatch.setattr(turns_module, "SLOW_S", 0.01)
        writes.reads.set()
        await healthy_task
        assert sent == ["w", "g"]
        notice_read.set()
        await asyncio.gather(writing, stalled_task)
        assert sent == ["w", "g", "s"]

    run(scenario)


async def _nothing() -> None:
    pass

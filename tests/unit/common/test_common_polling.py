"""The event loops' selector polls once for a chain of callbacks, and starves no socket."""

import asyncio
import itertools
import selectors
import socket
from types import SimpleNamespace

import pytest

from paramserver.common import polling


def test_a_busy_loop_polls_once_per_batch_and_still_reads_its_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    """In 100 iterations, a busy loop polls at most 12 times, but it still serves a readable socket about every tenth
    iteration.
    """
    iterations, polls, read_at = 0, itertools.count(), list[int]()
    select = selectors.DefaultSelector.select
    monkeypatch.setattr(selectors.DefaultSelector, "select", lambda *given: (next(polls), select(*given))[1])
    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=lambda: 1 + iterations * polling.BATCH_S / 9.5))

    async def main() -> None:
        nonlocal iterations
        reader, writer = socket.socketpair()
        with reader, writer:
            asyncio.get_running_loop().add_reader(reader, lambda: read_at.append(iterations))
            writer.send(b"x")
            while iterations < 100:
                iterations += 1
                await asyncio.sleep(0)
            asyncio.get_running_loop().remove_reader(reader)

    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(polling.BatchingSelector())) as runner:
        runner.run(main())
        assert next(polls) <= 12
    assert len(read_at) >= 9
    assert read_at[0] <= 11

"""`Mailbox` runs callbacks from other threads on the event loop: in order, in batches, and exactly once."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from paramserver.consensus.runtime.threads.doorbell import Doorbell
from paramserver.consensus.runtime.threads.mailbox import Mailbox


class Host:
    """A manually driven event loop. `events` records the callbacks, with brackets around each batch."""

    def __init__(self) -> None:
        self.wakeups: list[Callable[[], None]] = []
        self.events: list[str] = []
        self.mailbox = Mailbox(self.wakeups.append)
        self.mailbox.batch_scope = self.batch

    @contextmanager
    def batch(self) -> Iterator[bool]:
        self.events.append("[")
        yield True
        self.events.append("]")

    def post(self, name: str) -> None:
        self.mailbox.post(lambda: self.events.append(name))

    def run_once(self) -> None:
        wakeups = self.wakeups[:]
        self.wakeups.clear()  # in place: the mailbox holds its `append`
        for read in wakeups:
            read()


def test_pending_callbacks_run_in_one_ordered_batch() -> None:
    """Three posts cause one wake-up and run together. A later post starts a new batch."""
    host = Host()
    for name in "abc":
        host.post(name)
    assert len(host.wakeups) == 1
    host.run_once()
    assert host.events == ["[", "a", "b", "c", "]"]
    host.post("d")
    host.run_once()
    assert host.events[5:] == ["[", "d", "]"]


def test_callback_posted_by_callback_runs_in_next_batch() -> None:
    host = Host()
    host.mailbox.post(lambda: host.post("later"))
    host.run_once()
    assert host.events == ["[", "]"]
    host.run_once()
    assert host.events == ["[", "]", "[", "later", "]"]


def test_post_without_wake_waits_for_next_batch() -> None:
    """A callback posted with `wake=False` runs once, with the next normal post or on `read_rest`."""
    host = Host()
    host.mailbox.post(lambda: host.events.append("a"), wake=False)
    assert not host.wakeups
    host.post("b")
    host.run_once()
    assert host.events == ["[", "a", "b", "]"]
    host.mailbox.post(lambda: host.events.append("c"), wake=False)
    host.mailbox.read_rest()
    host.mailbox.read_rest()
    assert host.events[4:] == ["[", "c", "]"]


def test_callback_exception_does_not_drop_later_callbacks() -> None:
    """The first of two posted callbacks raises. The exception propagates, and the second callback has run after the
    next iteration.
    """
    host = Host()

    def bad() -> None:
        raise ValueError("a bug")

    host.mailbox.post(bad)
    host.post("behind")
    with pytest.raises(ValueError, match="a bug"):
        host.run_once()
    host.run_once()
    assert "behind" in host.events


def test_every_post_raises_after_loop_closes() -> None:
    """Waking the event loop fails because it is closed. The second `post()` raises just as the first does."""

    def closed_loop(_: Callable[[], None]) -> None:
        raise RuntimeError("Event loop is closed")

    mailbox = Mailbox(closed_loop)
    for _ in range(2):
        with pytest.raises(RuntimeError, match="closed"):
            mailbox.post(lambda: None)


def test_concurrent_posts_keep_per_thread_order() -> None:
    """Four threads post 2,000 callbacks each. All of them run, in the order in which their thread posted them."""
    count, posters = 2000, 4

    async def run_posters() -> list[tuple[int, int]]:
        received: list[tuple[int, int]] = []
        all_received = asyncio.Event()

        def note(poster: int, number: int) -> None:
            received.append((poster, number))
            if len(received) == count * posters:
                all_received.set()

        mailbox = Mailbox(asyncio.get_running_loop().call_soon_threadsafe)

        def work(poster: int) -> None:
            for number in range(count):
                mailbox.post(lambda number=number: note(poster, number))  # type: ignore[misc]

        threads = [threading.Thread(target=work, args=(poster,)) for poster in range(posters)]
        for thread in threads:
            thread.start()
        await all_received.wait()
        for thread in threads:
            thread.join()
        return received

    received = asyncio.run(run_posters())
    for poster in range(posters):
        assert [number for sender, number in received if sender == poster] == list(range(count))


def test_doorbell_delivers_concurrent_posts_and_rejects_closed_loop() -> None:
    """With a `Doorbell` for wake-ups, the posts of three threads all run in order. A post raises once the loop is
    closed.
    """
    read: list[tuple[int, int]] = []

    async def main() -> Mailbox:
        mailbox, done = Mailbox(Doorbell(asyncio.get_running_loop())), asyncio.Event()

        def post(thread: int) -> None:
            for number in range(500):
                mailbox.post(partial(read.append, (thread, number)))

        await asyncio.gather(*(asyncio.to_thread(post, thread) for thread in range(3)))
        mailbox.post(done.set)
        await done.wait()
        return mailbox

    mailbox = asyncio.run(main())
    for thread in range(3):
        assert [number for sender, number in read if sender == thread] == list(range(500))
    with pytest.raises(RuntimeError, match="closed"):
        mailbox.post(lambda: None)

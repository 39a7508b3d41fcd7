"""Pass callbacks (*letters*) from other threads to the event loop, with a single wake-up for all that are pending.

Invariants:

* Each callback runs once, on the event loop thread, in the order of posting.
* The callbacks that are pending when the loop wakes run inside one `NodeRuntime.event_scope`, so the messages and log
  writes that they cause are batched.
* Callbacks posted in the meantime run in the next iteration of the loop, so that other tasks are not starved.
* A callback posted with `wake=False` runs by the next tick at the latest.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from paramserver.consensus.transport.interface import Post


class PostLetter(Protocol):
    """The signature of `Mailbox.post`."""

    def __call__(self, letter: Callable[[], None], *, wake: bool = True) -> object: ...


class Mailbox:
    """A queue of callbacks for any thread to post to. The server sets `batch_scope` to `NodeRuntime.event_scope`."""

    def __init__(self, wake: Post) -> None:
        self._wake = wake
        self._letters: deque[Callable[[], None]] = deque()
        self._woken = False
        self.batch_scope: Callable[[], AbstractContextManager[Any]] = nullcontext

    def post(self, letter: Callable[[], None], *, wake: bool = True) -> None:
        """Queue a callback. Raises `RuntimeError` if the event loop is closed.

        If `wake` is false, the loop is not woken. The callback then runs at the next wake-up or tick.
        """
        # Append before checking the flag. If the loop is reading concurrently, either it sees this callback, or it has
        # already cleared the flag and is woken again.
        self._letters.append(letter)
        if wake and not self._woken:
            self._woken = True
            self._wake_up()

    def read_rest(self) -> None:
        """Run the callbacks that were posted without a wake-up. The event loop calls this at each tick."""
        if self._letters and not self._woken:
            self._read()

    def _wake_up(self) -> None:
        try:
            self._wake(self._read)
        except BaseException:
            self._woken = False
            raise

    def _read(self) -> None:
        self._woken = False
        try:
            with self.batch_scope():
                for _ in range(len(self._letters)):
                    self._letters.popleft()()
        finally:
            if self._letters and not self._woken:
                self._woken = True
                self._wake_up()

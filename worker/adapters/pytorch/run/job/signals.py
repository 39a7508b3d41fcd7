"""Delays SIGTERM and SIGUSR1 until the run has stored its current step, and reports steps to the watchdog."""

from __future__ import annotations

import multiprocessing.util
import os
import signal
import threading
import time
from types import FrameType
from typing import Any

from paramserver.worker.adapters.pytorch.run.job.loader_shield import SIGNALS, shield_while_alive
from paramserver.worker.environment import PULSE


class Pulse:
    """Reports the steps between `begin` and `end` to the launcher's watchdog, if there is one."""

    _file: int | None = None

    def begin(self) -> None:
        if self._file is None and (path := os.environ.get(PULSE)):
            self._file = os.open(path, os.O_WRONLY)
        self.beat()

    def beat(self) -> None:
        if self._file is not None:
            os.pwrite(self._file, time.monotonic_ns().to_bytes(8), 0)

    def end(self) -> None:
        if (file := self._file) is not None:
            self._file = None
            os.ftruncate(file, 0)
            os.close(file)


class Notices:
    """Records the signals that arrive between `install` and `remove`. It does nothing outside the main thread."""

    def __init__(self) -> None:
        self.received: set[int] = set()
        self._previous: dict[int, Any] = {}
        self._pid = os.getpid()
        multiprocessing.util.register_after_fork(self, Notices._in_child)
        shield_while_alive(self)

    def install(self) -> None:
        for number in SIGNALS if threading.current_thread() is threading.main_thread() else ():
            self._previous[number] = signal.signal(number, self._record) or signal.SIG_DFL

    def _record(self, number: int, _frame: FrameType | None) -> None:
        self.received.add(number)
        if os.getpid() != self._pid:  # A forked child has inherited this handler.
            self.remove()

    def are_handled(self) -> bool:
        """Return whether the script has its own handler for a received signal. Lightning's handler only ends `fit`."""
        handlers = (self._previous.get(number) for number in self.received.copy())
        return any(callable(one) and "lightning" not in type(one).__module__ for one in handlers)

    def deliver(self, number: int) -> None:
        """Call the script's own handler. Without one, exit after SIGTERM and continue after SIGUSR1."""
        self.received.discard(number)
        previous = self._previous.get(number, signal.SIG_DFL)
        if callable(previous):
            previous(number, None)
        elif number == signal.SIGTERM and previous is signal.SIG_DFL:
            raise SystemExit(128 + number)

    def remove(self) -> None:
        """Restore the script's handlers, and pass on the signals that were not delivered."""
        if threading.current_thread() is not threading.main_thread():
            return
        previous, self._previous = self._previous, {}
        for number, handler in previous.items():
            if signal.getsignal(number) == self._record:
                signal.signal(number, handler)
        while self.received:
            number = self.received.pop()
            if number == signal.SIGTERM or callable(previous.get(number)):
                signal.raise_signal(number)

    def _in_child(self) -> None:
        self.received.clear()
        self.remove()

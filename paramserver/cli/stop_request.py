"""Defers Ctrl-C, SIGTERM and SIGHUP until a command can stop and clean up.

An exception in the middle of a request would leave its outcome unknown. For example, the servers could create a model
just after the command had tried to delete it.
"""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Iterator

from paramserver.cli.codes import CommandError

REPEAT_S = 0.5
"""Wrappers such as `timeout` deliver one signal twice, so a signal within this time of the first does not count."""


class StopRequest:
    """Records the first signal. A later Ctrl-C raises KeyboardInterrupt at once."""

    def __init__(self) -> None:
        self.number = 0
        """The number of the first signal, or 0."""
        self._received_s = 0.0

    def check(self) -> None:
        """Raise `CommandError` if a signal has arrived."""
        if self.number:
            raise CommandError(f"interrupted by {signal.Signals(self.number).name}", code=128 + self.number)

    def handle(self, number: int, _: object) -> None:
        """The signal handler."""
        if not self.number:
            self.number, self._received_s = number, time.monotonic()
        elif number == signal.SIGINT and time.monotonic() - self._received_s > REPEAT_S:
            raise KeyboardInterrupt


@contextlib.contextmanager
def deferred_signals() -> Iterator[StopRequest]:
    """Record signals in the context, and check for them at its end. Ignored signals stay ignored, as with `nohup`."""
    request = StopRequest()
    with contextlib.ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                stack.callback(signal.signal, number, signal.signal(number, request.handle))
        yield request
    request.check()

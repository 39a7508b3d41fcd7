"""The errors of the test harness.

    ProcessError             cause and hint, always
    +-- NotReady             a process did not come up, or did not end, in time
    +-- Died                 a process ended that should be running
    +-- DeadlinePassed       a condition did not come true in time

Code that shows one prints `cause` and `hint`.
"""

from __future__ import annotations


class ProcessError(Exception):
    """`cause` is one line; `hint` says what to do."""

    def __init__(self, cause: str, hint: str = "") -> None:
        super().__init__(cause if not hint else f"{cause} ({hint})")
        self.cause = cause
        self.hint = hint


class NotReady(ProcessError):
    pass


class Died(ProcessError):
    """`code` is the exit status; negative for a signal."""

    def __init__(self, cause: str, hint: str = "", *, code: int = 0) -> None:
        super().__init__(cause, hint)
        self.code = code


class DeadlinePassed(ProcessError):
    pass

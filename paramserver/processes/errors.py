"""Defines the errors that occur while supervising child processes.

ProcessError             the base class, with `cause` and `hint`
+-- NotReady             a process did not start or exit in time
+-- Died                 a process exited unexpectedly
+-- DeadlinePassed       a condition did not become true in time
"""

from __future__ import annotations


class ProcessError(Exception):
    """A child process failed. `cause` describes the failure in one line, and `hint` suggests what to do."""

    def __init__(self, cause: str, hint: str = "") -> None:
        super().__init__(cause if not hint else f"{cause} ({hint})")
        self.cause = cause
        self.hint = hint


class NotReady(ProcessError):
    pass


class Died(ProcessError):
    """A process exited unexpectedly. `code` is its exit status, which is negative for a signal."""

    def __init__(self, cause: str, hint: str = "", *, code: int = 0) -> None:
        super().__init__(cause, hint)
        self.code = code


class DeadlinePassed(ProcessError):
    pass

"""Provide the context managers that wrap the handling of each event, such as a message, tick or proposal.

Handling an event only updates state in memory. On exit, the scope calls `process_ready`, which performs the resulting
writes and sends together. Scopes can be nested.

* Only the outermost scope calls `process_ready`, and only if its body did not raise.
* An exception that reaches the outermost scope is passed to `fatal` before it propagates to the caller.

These are classes because `contextlib.contextmanager` is slower, and a scope is entered for every event.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from types import TracebackType

Fatal = Callable[[BaseException], None]


class EventScope:
    """A reusable, reentrant context manager. Entering it returns `running`, which the node sets."""

    __slots__ = ("_depth", "_process_ready", "fatal", "running")

    def __init__(self, *, process_ready: Callable[[], None], fatal: Fatal | None) -> None:
        self.running = False
        self._process_ready = process_ready
        self.fatal = fatal
        self._depth = 0

    def __enter__(self) -> bool:
        self._depth += 1
        return self.running

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._depth > 1:
                return
            if error is None:
                self._process_ready()
            elif isinstance(error, Exception) and self.fatal is not None:
                self.fatal(error)
        except Exception as raised:
            if error is None and self.fatal is not None:
                self.fatal(raised)
            raise
        finally:
            self._depth -= 1


class ReplicaEventScope:
    """An event scope for one replica, which wraps the scope of its node.

    Entering the scope calls `begin`, which makes the node process this replica's pending work on exit, and returns
    whether the replica runs. Entering returns False if either the node or the replica has stopped.
    """

    __slots__ = ("_begin", "_whole")

    def __init__(self, whole: AbstractContextManager[bool], *, begin: Callable[[], bool]) -> None:
        self._whole = whole
        self._begin = begin

    def __enter__(self) -> bool:
        return self._whole.__enter__() and self._begin()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._whole.__exit__(kind, error, trace)

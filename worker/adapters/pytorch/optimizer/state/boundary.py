"""Finds out whether the script was interrupted after its last step (S22 step-boundary).

An optimizer on the workers stores its result when the next step begins, or else when the script ends. The state cannot
show whether that is safe: a module that holds an average may be in the middle of a validation, or may be the intended
result. This module therefore looks at how the script left its loop. If nothing is stored, the next run repeats the last
step from its stored mean gradient.
"""

from __future__ import annotations

import contextlib
import dis
import gc
import inspect
import signal
import sys
import threading
from collections.abc import Iterator
from types import FrameType
from typing import Any

from paramserver.worker.adapters.pytorch.resume.frames import instructions, reaches

_SIGNALS = [one for one in signal.Signals if one.name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2")]
_RETURNS = ("RETURN", "YIELD", "RESUME")
_ENDS_LOOP = (*_RETURNS, "POP_TOP", "POP_ITER", "FOR_ITER", "END_FOR", "STORE", "DELETE")
"""The instructions that drop an iterator without an exception, as `break` does."""


class _Handler:
    """Wraps a signal handler, to count the calls that are still running or have raised an exception."""

    unfinished = 0

    def __init__(self, original: Any) -> None:
        self.original = original

    def __call__(self, *arguments: Any) -> None:
        _Handler.unfinished += 1
        self.original(*arguments)
        _Handler.unfinished -= 1


class Boundary:
    def __init__(self) -> None:
        self._creators = {(id(one), one.f_code) for one in _stack(sys._getframe(1))}
        self._training: tuple[FrameType, int] | None = None
        """The innermost function that has both created the optimizer and made the last step, and where it did that."""
        self.reached()

    def reached(self) -> None:
        """Note that training continues, so earlier interruptions no longer matter."""
        self._signals, self._abandoned = _Handler.unfinished, False

    def stepped(self) -> None:
        self.reached()
        frames = (one for one in _stack(sys._getframe(1)) if (id(one), one.f_code) in self._creators)
        self._training = next(((one, one.f_lasti) for one in frames), None)
        for number, handler in _handlers():
            if callable(handler) and not isinstance(handler, _Handler):
                signal.signal(number, _Handler(handler))

    @contextlib.contextmanager
    def iteration(self) -> Iterator[None]:
        """Surround a `yield` of `steps()` or `epochs()`. Python closes these generators when their loop is left."""
        loop = getattr(_loop_frame(), "f_code", None)
        try:
            yield
        except GeneratorExit:
            if (frame := _loop_frame()) and frame.f_code is loop:
                self._abandoned |= not _instruction(frame).startswith(_ENDS_LOOP)
            raise

    @property
    def signaled(self) -> bool:
        """Whether a signal handler is running, or has raised an exception such as KeyboardInterrupt."""
        return _Handler.unfinished > self._signals

    @property
    def interrupted(self) -> bool:
        """Whether a signal arrived, or an exception such as SystemExit ended the loop or the training function."""
        if self.signaled or self._abandoned or self._training is None:
            return self.signaled or self._abandoned
        frame, step = self._training
        # The garbage collector tracks a frame only after its function has ended.
        running = not gc.is_tracked(frame)
        return not (running or _instruction(frame).startswith(_RETURNS) or _exited_after_loop(frame, step))

    def close(self) -> None:
        self._training = None
        for number, handler in _handlers():
            if isinstance(handler, _Handler):
                signal.signal(number, handler.original)


def handles_signals() -> bool:
    """Return whether the script has a handler for a signal with which a job is asked to stop."""
    handlers = (signal.getsignal(one) for one in _SIGNALS if one is not signal.SIGINT)
    return any(map(callable, handlers))


def _handlers() -> list[tuple[int, Any]]:
    return [(one, signal.getsignal(one)) for one in _SIGNALS if threading.current_thread() is threading.main_thread()]


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _loop_frame() -> FrameType | None:
    """Return the frame of the script's loop, skipping the generators of libraries such as tqdm."""
    for frame in _stack(sys._getframe(1)):
        ours = str(frame.f_globals.get("__name__")).startswith(("paramserver.", "contextlib"))
        if not ours and not (frame.f_code.co_flags & inspect.CO_GENERATOR and "-packages" in frame.f_code.co_filename):
            return frame
    return None


def _instruction(frame: FrameType) -> str:
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]


def _exited_after_loop(frame: FrameType, step: int) -> bool:
    """Return whether the function called `sys.exit()` itself, outside both its loop and its exception handlers."""
    code = frame.f_code
    line = (one for one in instructions(code) if one.positions and one.positions.lineno == frame.f_lineno)
    exits = any(one.argval in ("exit", "quit") for one in line)
    return exits and reaches(code, step, frame.f_lasti) and not reaches(code, frame.f_lasti, step)

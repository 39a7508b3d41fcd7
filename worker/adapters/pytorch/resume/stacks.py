"""Describes where the script is, as a value that can be compared with a later place."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import NamedTuple

from paramserver.worker.adapters.pytorch.resume.frames import Loop, instruction_at, is_ours, loops_around, reaches


class Call(NamedTuple):
    frame: int
    """The frame's ID. A reference to the frame would keep its variables alive."""
    code: CodeType
    offset: int


Stack = tuple[Call, ...]
"""The running functions other than ours, from the innermost to the outermost."""
RunningLoop = tuple[int, CodeType, Loop]
Lines = tuple[tuple[CodeType, object], ...]


def frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if not is_ours(frame):
            yield frame
        frame = frame.f_back


def current() -> Stack:
    return tuple(Call(id(one), one.f_code, one.f_lasti) for one in frames())


def lines(stack: Stack) -> Lines:
    """Return a value that is equal whenever the script is at the same place."""
    return tuple((one.code, instruction_at(one.code, one.offset).positions) for one in stack)


def script_line() -> str:
    """Describe the innermost running line that belongs to the script, and not to an installed library."""
    if not (found := list(frames())):
        return "an unknown line"  # The caller is one of autograd's threads, or an exit handler.
    own = (one for one in found if "-packages" not in one.f_code.co_filename)
    frame = next((one for one in own if one.f_globals.get("__name__") != "contextlib"), found[0])
    return f"line {frame.f_lineno} of {os.path.basename(frame.f_code.co_filename)}"


def _loops_of(call: Call) -> list[Loop]:
    # From Python 3.12, an exception handler ends with a backward jump too, but the code before it never gets there.
    return [one for one in loops_around(call.code, call.offset) if one.is_for or reaches(call.code, one.start, one.end)]


def loops(stack: Stack) -> list[RunningLoop]:
    """Return the loops around a place, from the innermost to the outermost."""
    return [(call.frame, call.code, loop) for call in stack for loop in reversed(_loops_of(call))]


def innermost_loops(stack: Stack) -> Iterator[RunningLoop]:
    """Yield the innermost loop. A generator's loop may only feed another loop, so that one is yielded too."""
    for loop in loops(stack):
        yield loop
        if not loop[1].co_flags & inspect.CO_GENERATOR:
            return


def follows(earlier: Stack, later: Stack) -> bool:
    """Return whether the script can get from one place to another without beginning an iteration of any loop."""
    for one, other in zip(reversed(earlier), reversed(later), strict=False):
        if one == other:
            continue
        if one.code is not other.code:
            return False
        start, goal = (instruction_at(one.code, call.offset) for call in (one, other))
        if start.positions != goal.positions:  # Python may run one call in two ways, which have different offsets.
            return _loops_of(one) == _loops_of(other) and reaches(one.code, start.offset, goal.offset, forward=True)
    return False

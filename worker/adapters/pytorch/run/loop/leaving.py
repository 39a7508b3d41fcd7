"""Finds out how the script has left a loop over `steps()` or `epochs()` before its end.

Python closes a loop's generator in the same way after a `break` and after an exception. Only the instruction that the
script is executing at that moment shows the difference.
"""

from __future__ import annotations

import dis
import enum
import sys
from collections.abc import Callable, Iterator
from types import CodeType, FrameType

from paramserver.worker.adapters.pytorch.resume import frames

_DROPS = ("POP_TOP", "POP_ITER", "END_FOR")
_SUSPENDED = ("YIELD", "RESUME", "SEND")
_EXITS = ("exit", "quit", "SystemExit")


class Way(enum.Enum):
    BREAK = enum.auto()
    """By `break` or `return`."""
    BREAK_FIRST = enum.auto()
    """The same, but in the first statement of the loop's body, so the iteration has done nothing."""
    WRAPPER = enum.auto()
    """A wrapper such as `zip` or `islice` has ended or has raised, between two iterations."""
    EXIT = enum.auto()
    """By `sys.exit()` with the code for success."""
    ERROR = enum.auto()
    """By any other exception, or in an unknown way."""


class Iterations(Iterator[int]):
    """Gives each `for` loop its own generator, which a `break` closes even if a variable or tqdm holds this object."""

    def __init__(self, begin: Callable[[], Iterator[int]]) -> None:
        self._begin = begin
        self._begun: Iterator[int] | None = None

    def __iter__(self) -> Iterator[int]:
        begun, self._begun = self._begun, None
        return begun or self._begin()

    def __next__(self) -> int:
        if self._begun is None:
            self._begun = self._begin()
        return next(self._begun)


class Reader:
    """The place from which the script is asking for the next iteration."""

    def __init__(self) -> None:
        self._offsets = {(id(one), one.f_code): one.f_lasti for one in _readers()}

    def way_out(self) -> Way:
        """Call this while Python closes the loop's generator."""
        for frame in _readers():
            code = frame.f_code
            now = frames.instruction_at(code, frame.f_lasti)
            if frames.is_generator(frame) and now.opname.startswith(_SUSPENDED):
                continue  # This generator, such as tqdm's, is being closed too.
            if (offset := self._offsets.get((id(frame), code))) is None:
                break
            head = frames.instruction_at(code, offset)
            if now.opname in _DROPS:
                return Way.BREAK_FIRST if _is_in_first_statement(code, head, now) else Way.BREAK
            if now.opname == "FOR_ITER" and now.offset == head.offset:
                return Way.WRAPPER
            return Way.EXIT if _exits_with_success(code, now) else Way.ERROR
        return Way.ERROR

    def is_in_inner_loop(self) -> bool:
        """Return whether the script is leaving from a loop within the iteration, as with `return`."""
        for frame in _readers():
            head = self._offsets.get((id(frame), frame.f_code), sys.maxsize)
            if any(one.start > head for one in frames.loops_around(frame.f_code, frames.position(frame))):
                return True
        return False


def _readers() -> Iterator[FrameType]:
    """Yield the generators that pass the iterations on, and then the function that has the loop."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if not frames.is_ours(frame):
            yield frame
            if not frames.is_generator(frame):
                return
        frame = frame.f_back


def _line(instruction: dis.Instruction) -> int:
    return (instruction.positions and instruction.positions.lineno) or 0


def _is_in_first_statement(code: CodeType, head: dis.Instruction, now: dis.Instruction) -> bool:
    """Return whether the body's first line has a condition that skips from before `now` to a later statement."""
    body = [one for one in frames.instructions(code) if head.offset < one.offset < now.offset]
    first = next((_line(one) for one in body if _line(one) > _line(head)), None)
    jumps = (one for one in body if one.opcode in dis.hasjrel and _line(one) == first)
    return any(one.argval > now.offset and _line(frames.instruction_at(code, one.argval)) > _line(now) for one in jumps)


def _exits_with_success(code: CodeType, now: dis.Instruction) -> bool:
    line = (one for one in frames.instructions(code) if one.offset < now.offset and _line(one) == _line(now))
    *_, before, last = "", "", *(one.argval for one in line if one.opname.startswith("LOAD"))
    return last in _EXITS or (before in _EXITS and last in (0, None))

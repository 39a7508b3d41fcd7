"""Finds the script's loops on the call stack, and reads their bytecode."""

from __future__ import annotations

import bisect
import dis
import functools
import inspect
import itertools
import sys
from types import CodeType, FrameType
from typing import NamedTuple

_COUNTING = {"islice", "range", "takewhile"}
_NO_SUCCESSOR = ("RETURN", "RAISE", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")


class Loop(NamedTuple):
    start: int
    """The offset of the instruction that begins an iteration."""
    end: int
    is_for: bool


def is_ours(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("paramserver.")


def is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def loop_frame() -> FrameType | None:
    """Return the frame of the script's loop, skipping the frames of generators such as tqdm's.

    If an installed library runs the loop, return None, because the library restores its own variables.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and (is_ours(frame) or is_generator(frame)):
        frame = frame.f_back
    return None if frame is None or "-packages" in frame.f_code.co_filename else frame


@functools.lru_cache(maxsize=32)
def instructions(code: CodeType) -> list[dis.Instruction]:
    return list(dis.get_instructions(code))


def instruction_at(code: CodeType, offset: int) -> dis.Instruction:
    """Return the instruction at an offset, which may point into the instruction's inline cache."""
    found = instructions(code)
    return found[bisect.bisect_right(found, offset, key=lambda one: one.offset) - 1]


def position(frame: FrameType) -> int:
    """Return the offset of the current instruction. In Python 3.12, `f_lasti` may point into its inline cache."""
    return instruction_at(frame.f_code, frame.f_lasti).offset


@functools.lru_cache(maxsize=256)
def reaches(code: CodeType, start: int, goal: int, *, forward: bool = False) -> bool:
    """Return whether control can pass between two offsets without an exception. `forward` excludes backward jumps."""
    by_offset = {one.offset: one for one in instructions(code)}
    seen, pending = set(), [start]
    while pending:
        if (offset := pending.pop()) not in seen:
            seen.add(offset)
            one = by_offset.get(offset)  # An offset without an instruction belongs to an inline cache.
            if one and one.opcode in dis.hasjrel and not (forward and one.argval <= offset):
                pending.append(one.argval)
            if not (one and one.opname.startswith(_NO_SUCCESSOR)) and offset < len(code.co_code):
                pending.append(offset + 2)
    return goal in seen


@functools.lru_cache(maxsize=256)
def loops_around(code: CodeType, offset: int) -> list[Loop]:
    """Return the loops that contain the instruction at `offset`, from the outermost to the innermost."""
    found = [Loop(one.offset, one.argval, True) for one in instructions(code) if one.opname == "FOR_ITER"]
    jumps = (one for one in instructions(code) if "JUMP" in one.opname and "BACKWARD" in one.opname)
    ends = {one.argval: one.offset for one in jumps if all(not 0 <= loop.start - one.argval <= 4 for loop in found)}
    found += [Loop(start, end, False) for start, end in ends.items()]
    return sorted(loop for loop in found if loop.start <= offset < loop.end)


def _is_advancing(frame: FrameType, loop: Loop) -> bool:
    """Return whether the frame is asking the loop's iterator for the next item."""
    return loop.is_for and not any(loop.start < one.offset <= frame.f_lasti for one in instructions(frame.f_code))


def counting(outer: FrameType, outer_offset: int) -> set[str]:
    """Return how the code between the current fetch and an outer loop counts batches.

    The result has "count" if an inner loop ends after a number of batches, and "index" if it only numbers them.
    """
    found: set[str] = set()
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        loops = [] if is_ours(frame) else loops_around(frame.f_code, frame.f_lasti)
        loops = [one for one in loops if one.is_for and (frame is not outer or one.start > outer_offset)]
        if loops and _is_advancing(frame, loops[-1]):
            names = _header(frame, loops[-1])
            found |= {"count"} if names & _COUNTING else {"index"} if "enumerate" in names else set()
            if not is_generator(frame):
                break
        elif loops:
            found.add("count")  # A loop over something else calls next().
        frame = None if frame is outer else frame.f_back
    return found


def _header(frame: FrameType, loop: Loop) -> set[str]:
    """Return the names in the expression that a `for` loop iterates over, and the types of the variables among them."""
    code = [one for one in instructions(frame.f_code) if one.offset <= loop.start]
    lines = [one.positions.lineno or 0 if one.positions else 0 for one in code]
    header = itertools.takewhile(lambda pair: pair[1] >= lines[-1], zip(code[::-1], lines[::-1], strict=True))
    names = {one.argval for one, _ in header if one.opname.startswith("LOAD") and isinstance(one.argval, str)}
    variables = {**frame.f_globals, **frame.f_locals}
    return names | {type(variables[name]).__name__ for name in names & variables.keys()}

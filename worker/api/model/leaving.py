"""Finds out how a script left a loop over one of our generators. Python closes the generator in every case.

A call such as `model.finish()` would need no such inspection, but it is easy to forget, and a worker can fail just
before it.
"""

from __future__ import annotations

import dis
import inspect
import sys
from types import FrameType

_BREAK = ("POP_TOP", "POP_ITER")
"""The instructions with which `break` and `return` drop a loop's iterator."""


def loop_frame() -> FrameType | None:
    """Return the frame that is advancing or closing the calling generator, skipping generators such as tqdm's."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame


def is_break(frame: FrameType | None) -> bool:
    """Return whether the frame is leaving a loop without an exception."""
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in _BREAK

"""Warns about variables that a loop carries from one iteration to the next, because a restart would reset them.

Examples are a batch that is fetched early, a best score and a running total. The loop's bytecode reveals them: its body
reads such a variable before it assigns it.
"""

from __future__ import annotations

import dis
import logging
import re
import time
from collections.abc import Iterable
from types import FrameType
from typing import Any

from paramserver.worker.adapters.pytorch.resume.running_totals import loop_frame

log = logging.getLogger("paramserver")

_ACCESS = re.compile(r"(LOAD|STORE)_(?:FAST(?!_AND_CLEAR)|NAME|GLOBAL|DEREF)")


def warn_about_carried(objects: Iterable[Any], began_s: float) -> None:
    """Check the loop that is asking for its next item. The run was created with `objects` at the time `began_s`."""
    if (frame := loop_frame()) is None:
        return
    stored = list(objects)
    for one in list(stored):
        stored += one if isinstance(one, list) else (one if isinstance(one, dict) else {}).values()
        stored += getattr(one, "__dict__", {}).values()
    clocks, age_s = (time.time(), time.monotonic(), time.perf_counter()), time.monotonic() - began_s

    def is_lost(value: Any) -> bool:
        is_timestamp = type(value) is float and any(0 <= now - value <= age_s for now in clocks)
        return not is_timestamp and (type(value) is int or not any(value is one for one in stored))

    variables = {**frame.f_globals, **frame.f_locals}
    if lost := sorted(name for name in _carried(frame) & variables.keys() if is_lost(variables[name])):
        message = "a restart would reset %s, which the loop in line %d carries over; keep such values in a dict for Run"
        log.warning(message, ", ".join(lost), frame.f_lineno)


def _carried(frame: FrameType) -> set[str]:
    code = list(dis.get_instructions(frame.f_code))
    head = [one for one in code if one.offset <= frame.f_lasti][-1]
    first: dict[str, str] = {}
    assigned = set()
    for one in (one for one in code if head.opname == "FOR_ITER" and head.offset < one.offset < head.argval):
        names = one.argval if isinstance(one.argval, tuple) else (one.argval,)
        for access, name in zip(_ACCESS.findall(one.opname), names, strict=False):
            if first.setdefault(name, access) == "LOAD" and access == "STORE":
                assigned.add(name)
    return assigned

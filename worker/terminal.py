"""Labels the client's warnings, and shortens the traceback of a script that runs under the launcher."""

from __future__ import annotations

import functools
import logging
import os
import sys
from types import TracebackType

from paramserver.errors import ParameterServerError

_PLUMBING = ("asyncio.", "concurrent.", "contextlib")


class _LastResort(logging.Handler):
    """Replaces Python's fallback for a script that has not configured logging, which prints only the bare message."""

    def emit(self, record: logging.LogRecord) -> None:
        handlers = {one for name in (record.name, "paramserver", "") for one in logging.getLogger(name).handlers}
        if handlers == {self} and logging.lastResort is not None:
            logging.lastResort.handle(logging.makeLogRecord(vars(record) | {"msg": f"paramserver: {record.msg}"}))


@functools.cache
def install() -> None:
    logging.getLogger("paramserver").addHandler(_LastResort(logging.WARNING))
    if "PARAMSERVER_WORKER_MARK" in os.environ and not sys.flags.dev_mode:
        previous = sys.excepthook
        sys.excepthook = lambda kind, error, _: previous(kind, error, _shortened(error, set()))


def _shortened(error: BaseException, seen: set[int]) -> TracebackType | None:
    """Remove our frames from the tracebacks of an error and its causes. A bug of ours keeps its frames."""
    seen.add(id(error))
    for earlier in (error.__cause__, error.__context__):
        if earlier is not None and id(earlier) not in seen:
            _shortened(earlier, seen)
    kept: list[TracebackType] = []
    ours: list[TracebackType] = []
    entry = error.__traceback__
    while entry is not None:
        module = str(entry.tb_frame.f_globals.get("__name__"))
        if module.startswith("paramserver.") or (ours and module.startswith(_PLUMBING)):
            ours.append(entry)
        else:
            kept += [*ours[-1:], entry]  # Keep the frame that calls other code, which shows why that code ran.
            ours = []
        entry = entry.tb_next
    for one in reversed(kept if isinstance(error, ParameterServerError | KeyboardInterrupt) else kept + ours):
        entry = TracebackType(entry, one.tb_frame, one.tb_lasti, one.tb_lineno)
    return error.with_traceback(entry).__traceback__

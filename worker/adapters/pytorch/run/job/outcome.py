"""Makes a process exit with 1 if one of its runs has ended without its result (J16 stored-results).

An exception would skip the script's own final save, which may be the only copy left, and a `break` cannot raise one.
The failure therefore waits until the script has finished.
"""

from __future__ import annotations

import atexit
import logging
import multiprocessing
import multiprocessing.util
import os
import sys
from collections.abc import Hashable

from paramserver.worker.environment import set_exit_code

log = logging.getLogger("paramserver")

EXIT_CODE = 1
_failures: dict[Hashable, str] = {}
os.register_at_fork(after_in_child=_failures.clear)


def fail_at_exit(result: Hashable, cause: str) -> None:
    """Note that a result is missing, until `forget` is called for it."""
    _failures[result] = cause
    if multiprocessing.parent_process() is not None:  # Such a process may exit without calling `atexit` functions.
        multiprocessing.util.Finalize(None, _end_child, exitpriority=-1000)


def forget(result: Hashable) -> None:
    """Note that the result has been stored after all, or that the script has received the error."""
    _failures.pop(result, None)


def _report() -> bool:
    """Log the failures, and return whether they must change the exit code."""
    if hasattr(sys, "last_value") or sys.exception():  # An uncaught exception already makes the process fail.
        return False
    for cause in _failures.values():
        log.error("%s; the process therefore exits with %d", cause, EXIT_CODE)
    return bool(_failures)


def _end_child() -> None:
    if _report():
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(EXIT_CODE)


@atexit.register  # This precedes the registration of any job, so it runs after the jobs have closed.
def _end_process() -> None:
    if _report():
        set_exit_code(EXIT_CODE)

"""Reports state that a restart is known to lack, as an error or as a warning (J15 complete-restarts)."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from contextvars import ContextVar

from paramserver.errors import FailedPrecondition

log = logging.getLogger("paramserver")

ACCEPT = "to train without that state, pass exact_resume=False"
_rejected = ContextVar("rejected", default=False)


@contextlib.contextmanager
def rejected(exact: bool) -> Iterator[None]:
    """If `exact`, make `reject` raise within this block. It is called from deep within nested values."""
    token = _rejected.set(exact)
    try:
        yield
    finally:
        _rejected.reset(token)


def reject(cause: str, remedy: str) -> None:
    """Raise FailedPrecondition within `rejected(True)`, and otherwise do nothing."""
    if _rejected.get():
        report(cause, remedy, exact=True)


def report(cause: str, remedy: str, *, exact: bool) -> None:
    """Raise FailedPrecondition if the script needs an `exact` restart, and otherwise warn."""
    if exact:
        raise FailedPrecondition(cause, f"{remedy}; {ACCEPT}")
    log.warning("%s; %s", cause, remedy)

"""Closes the clients that are still open when the interpreter exits.

Closing releases their ranks, so that the next process can claim them. A script that crashed keeps its ranks instead,
because it may be restarted. If it released them, elastic training would continue without it.

Daemon threads may still be calling a client during exit. Their calls block forever instead of raising, because the
threads are about to be stopped and an exception would only print a traceback.
"""

from __future__ import annotations

import atexit
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from typing import Protocol

from paramserver.errors import ParameterServerError
from paramserver.worker.environment import set_exit_code

_begun = False


class Closable(Protocol):
    def close(self, *, release: bool = True) -> None: ...


def close_at_end(client: Closable) -> Callable[[], None]:
    """Register the client to be closed at exit, and return a function that unregisters it.

    The registration does not keep the client alive.
    """
    reference = weakref.ref(client)

    def close() -> None:
        global _begun
        _begun = True
        found = reference()
        if found is not None and hasattr(sys, "last_value"):  # An uncaught exception sets sys.last_value.
            found.close(release=False)
        elif found is not None:
            try:
                found.close()
            except ParameterServerError as error:
                traceback.print_exception(error, limit=0)
                set_exit_code(1)

    atexit.register(close)
    return lambda: atexit.unregister(close)


def block_if_exiting() -> None:
    """Block forever if this is a daemon thread and the interpreter is exiting. Call this before raising an error."""
    if _begun and threading.current_thread().daemon:
        threading.Event().wait()

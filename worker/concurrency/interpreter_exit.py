"""What happens to clients that are still open when the interpreter ends.

They are closed, so that the next process finds their ranks free. A script that crashed keeps its ranks: it may be
started again, and elastic steps would go on without it. Daemon threads may still be calling the clients. These threads
are about to be stopped anyway, so their calls do not return: an error would only be printed. Must not know: clients.
"""

from __future__ import annotations

import atexit
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Protocol

_begun = False


class Closable(Protocol):
    def close(self, *, release: bool = True) -> None: ...


def close_at_end(client: Closable) -> Callable[[], None]:
    """Close it when the interpreter ends, without keeping it alive until then. Returns what undoes this."""
    reference = weakref.ref(client)

    def close() -> None:
        global _begun
        _begun = True
        found = reference()
        if found is not None:
            found.close(release=not hasattr(sys, "last_value"))  # which an uncaught exception sets

    atexit.register(close)
    return lambda: atexit.unregister(close)


def rest() -> None:
    """Call this before raising an error. On a daemon thread it does not return once the interpreter has begun to
    end."""
    if _begun and threading.current_thread().daemon:
        threading.Event().wait()

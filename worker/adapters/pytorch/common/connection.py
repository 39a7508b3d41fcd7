"""Connects an optimizer to the servers, and waits until its rank is free.

Optimizers that read the server addresses from the environment share one client. They must share it because only one
client at a time can use the session file that `paramserver launch` provides.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence

from paramserver.errors import RankTaken
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.environment import SERVERS, SESSION
from paramserver.worker.transport.retry import TIMEOUT_S, Backoff, BackoffOptions

log = logging.getLogger("paramserver")


_BACKOFF = BackoffOptions(first_ms=125, most_ms=250)
_EXPIRY_S = 10.0
"""The time that the servers may need to free a rank after its lease has expired."""

_lock = threading.Lock()
_shared: dict[tuple[int, str, str], Client] = {}
_users: Counter[Client] = Counter()


class OptimizerClient:
    """One optimizer's reference to a client, which other optimizers may share."""

    def __init__(self, servers: str | Sequence[str] | Client | None, timeout: float | None, default: float) -> None:
        """Use the client that is passed as `servers`, reuse the shared client, or connect a new one.

        `timeout` is the caller's timeout for every call. If it is None, a new client uses `default` for its calls.
        """
        self._owned = not isinstance(servers, Client)
        if isinstance(servers, Client):
            self.client = servers
            return
        key = os.getpid(), os.environ.get(SERVERS, ""), os.environ.get(SESSION, "")
        shares = servers is None and bool(key[2])
        with _lock:
            client = _shared.get(key) if shares else None
            if client is None or client not in _users:
                client = connect(servers, timeout=TIMEOUT_S if timeout is None else timeout)
                client.timeout = default if timeout is None else timeout
            if shares:
                _shared[key] = client
            _users[client] += 1
        self.client = client

    def close(self) -> None:
        """Close the client if this is its last user. A client that the caller passed in stays open."""
        if not self._owned:
            return
        with _lock:
            if _users[self.client] == 1:
                self.client.close()
                del _users[self.client]
            else:
                _users[self.client] -= 1
            self._owned = False


def once_free[T](open_model: Callable[[], T]) -> T:
    """Call `open_model`, and retry until the lease of the rank's previous holder has expired.

    Raises:
        RankTaken: The previous holder is still alive and renews its lease, or the rank was not freed in time.
    """
    left_ms = deadline = math.inf
    extensions = 0
    backoff = Backoff(_BACKOFF)
    while True:
        try:
            return open_model()
        except RankTaken as taken:
            # An election extends a dead holder's lease once, so only a second extension proves a renewal.
            extensions += (extended := taken.lease_ends_ms > left_ms)
            if extensions > 1 or (not extended and time.monotonic() > deadline):
                raise
            if left_ms == math.inf:
                log.warning("%s; waiting for the lease to end", taken.cause)
            if extended or left_ms == math.inf:
                deadline = time.monotonic() + taken.lease_ends_ms / 1000 + _EXPIRY_S
            left_ms = taken.lease_ends_ms
            time.sleep(backoff.next_s())

"""Names clients after their process, and handles a rank that is held by a process of this machine."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import socket
from collections.abc import Awaitable, Callable

from paramserver.errors import RankTaken
from paramserver.worker.transport.retry import Backoff, BackoffOptions

log = logging.getLogger("paramserver")

BACKOFF = BackoffOptions(first_ms=125, most_ms=250)
EXPIRY_S = 5.0
"""The time that the servers may need to free a rank after its lease has expired."""


def default_name() -> str:
    host = re.sub(r"[^A-Za-z0-9.-]", "-", socket.gethostname()).strip(".-")[:60] or "worker"
    return f"{host}-{os.getpid()}"


async def claim_when_free(
    claim: Callable[[], Awaitable[None]], timeout_s: float, kept_here: Callable[[], bool]
) -> None:
    """Call `claim`. If the holder ran on this machine and has exited, wait for its lease to end within `timeout_s`.

    `kept_here` returns whether another client of this process holds the rank. The holder's name cannot show that,
    because a restarted container has the same host name and process id as before.
    """
    now_s, deadline_s = asyncio.get_running_loop().time, None
    backoff = Backoff(BACKOFF)
    while True:
        try:
            return await claim()
        except RankTaken as taken:
            same_name = taken.holder_name == default_name()
            if same_name and kept_here():
                hint = "this process holds the rank through another client; reuse that client, or close() it first"
                taken.hint, taken.args = hint, (f"{taken.cause}; {hint}",)
            wait_s = taken.lease_ends_ms / 1000 + EXPIRY_S
            exited = not kept_here() if same_name else _has_exited(taken.holder_name)
            if deadline_s is None and wait_s < timeout_s and exited:
                log.warning("%s; that process has exited, waiting for the lease to end", taken.cause)
                deadline_s = now_s() + wait_s
            if deadline_s is None or now_s() > deadline_s:
                raise
        await asyncio.sleep(backoff.next_s())


def _has_exited(name: str) -> bool:
    """Return whether `name` is the `default_name` of a process of this machine that no longer exists."""
    host, _, pid = name.rpartition("-")
    try:
        os.getpgid(int(pid))
    except (OSError, ValueError, OverflowError) as error:
        return isinstance(error, ProcessLookupError) and f"{host}-{os.getpid()}" == default_name()
    return False

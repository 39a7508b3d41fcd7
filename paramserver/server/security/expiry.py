"""Says in time that a certificate ends. Must not know: who is told, how it is made again."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import lru_cache

from paramserver.net.tls import Certificates

LAST_PART = 0.1
"""Of a certificate's life: what is renewed by itself never gets there."""


def alarms(certificates: Certificates | None, now_s: Callable[[], float] = time.time) -> Iterator[str]:
    """About the one that this node shows now, and the CA. None: plain text."""
    if certificates is None:
        return
    shown = certificates.current()
    if certificates.rejected:
        yield certificates.rejected
    ends = [_near(life, now_s()) for life in _lives(shown.cert, shown.ca)]
    if ends and ends[0] is not None:
        yield (
            f"the certificate {certificates.files.cert} expires at {ends[0]}, after which no client can connect to "
            "this node: renew it (paramserver certs create)"
        )
    if end := min(filter(None, ends[1:]), default=None):
        yield (
            f"the CA in {certificates.files.ca}, or an intermediate CA, expires at {end}, and so do all certificates "
            "that it issued: replace it (paramserver certs create --new-ca)"
        )


def _near(life: tuple[float, float], now_s: float) -> str | None:
    """The end, in the last part of that life."""
    begin_s, end_s = life
    if now_s <= end_s - LAST_PART * (end_s - begin_s):
        return None
    return datetime.fromtimestamp(end_s, UTC).strftime("%Y-%m-%d %H:%M UTC")


@lru_cache(maxsize=4)
def _lives(cert: bytes, ca: bytes) -> list[tuple[float, float]]:
    """The validity periods of the certificate and of its issuers, in Unix time."""
    from paramserver.net.tls_chain import chain

    return [(one.not_valid_before_utc.timestamp(), one.not_valid_after_utc.timestamp()) for one in chain(cert, ca)]

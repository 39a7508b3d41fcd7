"""Raises alarms before this node's certificate or its CA expires."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import lru_cache

from paramserver.net.tls import Certificates

LAST_PART = 0.1
"""The alarm begins when this fraction of a certificate's lifetime remains. Automatic renewal happens earlier than that.
"""


def alarms(certificates: Certificates | None, now_s: Callable[[], float] = time.time) -> Iterator[str]:
    """Yield the alarms about this node's current certificate and its issuers. `certificates` is None without TLS."""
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
    """Return the expiry time as text, or None if more than LAST_PART of the validity period `life` remains."""
    begin_s, end_s = life
    if now_s <= end_s - LAST_PART * (end_s - begin_s):
        return None
    return datetime.fromtimestamp(end_s, UTC).strftime("%Y-%m-%d %H:%M UTC")


@lru_cache(maxsize=4)
def _lives(cert: bytes, ca: bytes) -> list[tuple[float, float]]:
    """Return the validity periods of the certificate and of its issuers, in Unix time."""
    from paramserver.net.tls_chain import chain

    return [(one.not_valid_before_utc.timestamp(), one.not_valid_after_utc.timestamp()) for one in chain(cert, ca)]

"""Says in time that a certificate ends. Must not know: who is told, how it is made again."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import lru_cache

from paramserver.wire.tls import Certificates

LAST_PART = 0.1
"""Of a certificate's life: what is renewed by itself never gets there."""


def alarms(certificates: Certificates | None, now_s: Callable[[], float] = time.time) -> Iterator[str]:
    """About the one that this node shows now, and the CA. None: plain text."""
    if certificates is None:
        return
    shown = certificates.current()
    if (end := _near(_life(shown.cert), now_s())) is not None:
        yield (
            f"the certificate {certificates.files.cert} ends at {end}, and then nobody can connect here: make it again "
            "(paramserver certs create)"
        )
    if (end := _near(_life(shown.ca, last=True), now_s())) is not None:
        yield (
            f"the CA in {certificates.files.ca} ends at {end}, and all certificates with it: make a new one "
            "(paramserver certs create --new-ca)"
        )


def _near(life: tuple[float, float], now_s: float) -> str | None:
    """The end, in the last part of that life."""
    begin_s, end_s = life
    if now_s <= end_s - LAST_PART * (end_s - begin_s):
        return None
    return datetime.fromtimestamp(end_s, UTC).strftime("%Y-%m-%d %H:%M UTC")


@lru_cache(maxsize=4)
def _life(pem: bytes, *, last: bool = False) -> tuple[float, float]:
    """From when to when, on the Unix clock: of the first certificate there, or of the one that ends last."""
    from cryptography import x509

    found = x509.load_pem_x509_certificates(pem)
    one = max(found, key=lambda each: each.not_valid_after_utc) if last else found[0]
    return one.not_valid_before_utc.timestamp(), one.not_valid_after_utc.timestamp()

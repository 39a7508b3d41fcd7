"""Creates TLS certificates for a benchmark's local cluster."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from paramserver.admin import certificates
from paramserver.net.tls import ENVIRONMENT

HOST = "127.0.0.1"
CLIENT = "client"
DAYS = 2


def create(directory: Path) -> None:
    """Create the certificates. If they exist, reissue them from the same CA."""
    certificates.create(directory, [HOST], days=DAYS)


def environment(directory: Path, name: str) -> dict[str, str]:
    """Return the environment variables for the certificate `name`: HOST for a server, or CLIENT for a client."""
    files = (directory / "ca.crt", directory / f"{name}.crt", directory / f"{name}.key")
    return dict(zip(ENVIRONMENT, map(str, files), strict=True))


@contextlib.contextmanager
def using_certificate(values: Mapping[str, str]) -> Iterator[None]:
    """Set the variables from `environment` in this process for the duration of the `with` block."""
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value

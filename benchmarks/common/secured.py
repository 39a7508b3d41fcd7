"""Certificates for a cluster that a benchmark starts on this machine.

Must not know: what is measured.
"""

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


def create(folder: Path) -> None:
    """Again, if there are some: under the same CA."""
    certificates.create(folder, [HOST], days=DAYS)


def environment(folder: Path, name: str) -> dict[str, str]:
    """What a process that shows this certificate is started with; of a server: HOST."""
    files = (folder / "ca.crt", folder / f"{name}.crt", folder / f"{name}.key")
    return dict(zip(ENVIRONMENT, map(str, files), strict=True))


@contextlib.contextmanager
def shown(values: Mapping[str, str]) -> Iterator[None]:
    """This process itself shows that certificate meanwhile."""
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

"""Helpers shared with test_transport_tls.py."""

from pathlib import Path

from paramserver.net.tls import Tls

HOST = "127.0.0.1"


def files(folder: Path, name: str = HOST) -> Tls:
    return Tls(folder / "ca.crt", folder / f"{name}.crt", folder / f"{name}.key")

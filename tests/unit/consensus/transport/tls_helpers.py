"""A helper that locates the TLS files that `certificates.create` writes."""

from pathlib import Path

from paramserver.net.tls import Tls

HOST = "127.0.0.1"


def files(folder: Path, name: str = HOST) -> Tls:
    return Tls(folder / "ca.crt", folder / f"{name}.crt", folder / f"{name}.key")

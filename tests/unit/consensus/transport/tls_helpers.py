"""A helper that locates the TLS files that `certificates.create` writes."""

from pathlib import Path

from paramserver.net.tls import Tls

HOST = "127.0.0.1"


def files(directory: Path, name: str = HOST) -> Tls:
    return Tls(directory / "ca.crt", directory / f"{name}.crt", directory / f"{name}.key")

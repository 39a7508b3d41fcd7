"""Helpers that pass certificates to servers and clients, and observe a server's TLS behavior."""

from __future__ import annotations

import socket
import ssl
from pathlib import Path

from paramserver.lab.cluster import Cluster
from paramserver.net.tls import ENVIRONMENT, Tls

HOST = "127.0.0.1"
CLIENT = "client"


def files(tls_dir: Path, name: str) -> Tls:
    return Tls(str(tls_dir / "ca.crt"), str(tls_dir / f"{name}.crt"), str(tls_dir / f"{name}.key"))


def flags(shown: Tls) -> tuple[str, ...]:
    return ("--tls-ca", str(shown.ca), "--tls-cert", str(shown.cert), "--tls-key", str(shown.key))


def environment(shown: Tls | None) -> dict[str, str]:
    """Return the environment variables that select these certificates. None disables TLS."""
    values = ("", "", "") if shown is None else (str(shown.ca), str(shown.cert), str(shown.key))
    return dict(zip(ENVIRONMENT, values, strict=True))


def certificate_serial(address: str, tls_dir: Path) -> int:
    """Return the serial number of the certificate that a server presents."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(tls_dir / "ca.crt")
    context.load_cert_chain(tls_dir / "client.crt", tls_dir / "client.key")
    context.set_alpn_protocols(["h2"])
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), 60) as connection:
        with context.wrap_socket(connection, server_hostname=host) as secured:
            certificate = secured.getpeercert()
            assert certificate is not None
            return int(str(certificate["serialNumber"]), 16)


def await_logged(cluster: Cluster, text: str) -> None:
    """Wait until node 1 logs the text. A client can see a rejection before the server logs it."""
    cluster.wait_for(lambda: text in cluster.servers[1].output(), f"the server to log {text!r}")

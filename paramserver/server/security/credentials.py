"""The certificates of a server's gRPC port. Must not know: what is served there."""

from __future__ import annotations

from typing import Any

import grpc

from paramserver.net.tls import CertificateFiles, Certificates


def credentials(certificates: Certificates, address: str = "") -> grpc.ServerCredentials:
    """Each handshake shows the newest certificate, and asks for the client's. `address`: this node's, which renewed
    certificates have to stay valid for. Raises `BadCertificates`."""
    certificates.require_node(address.rpartition(":")[0].strip("[]").removesuffix(".") or None)
    shown = certificates.current()

    def newest() -> Any:
        """None: as before."""
        nonlocal shown
        before, shown = shown, certificates.current()
        return None if shown is before else _configuration(shown)

    return grpc.dynamic_ssl_server_credentials(_configuration(shown), newest, require_client_authentication=True)


def _configuration(loaded: CertificateFiles) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(loaded.key, loaded.cert)], loaded.ca)

"""Creates the TLS credentials of a server's gRPC port."""

from __future__ import annotations

from typing import Any

import grpc

from paramserver.net.tls import CertificateFiles, Certificates


def credentials(certificates: Certificates, address: str = "") -> grpc.ServerCredentials:
    """Return credentials for mutual TLS that present the newest certificate in each handshake.

    `address` is this node's address, for which a renewed certificate must also be valid. Raises `BadCertificates` if
    the current certificate is unsuitable for this node.
    """
    certificates.require_node(address.rpartition(":")[0].strip("[]").removesuffix(".") or None)
    shown = certificates.current()

    def newest() -> Any:
        """Return the new configuration if the certificates have changed, or None to keep the current one."""
        nonlocal shown
        before, shown = shown, certificates.current()
        return None if shown is before else _configuration(shown)

    return grpc.dynamic_ssl_server_credentials(_configuration(shown), newest, require_client_authentication=True)


def _configuration(loaded: CertificateFiles) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(loaded.key, loaded.cert)], loaded.ca)

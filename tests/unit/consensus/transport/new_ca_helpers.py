"""A helper that checks whether two sets of certificates can connect over gRPC."""

from __future__ import annotations

import grpc

from paramserver.net.channels import open_channel
from paramserver.net.tls import Tls, certificates_of

HOST = "127.0.0.1"


def handshake_succeeds(server: Tls, client: Tls) -> bool:
    """Return whether a mutual TLS handshake succeeds in gRPC, which uses a different TLS library from Python."""
    loaded = certificates_of(server).current()
    credentials = grpc.ssl_server_credentials([(loaded.key, loaded.cert)], loaded.ca, require_client_auth=True)
    serving = grpc.server(None)  # type: ignore[arg-type]  # nothing is served
    port = serving.add_secure_port(f"{HOST}:0", credentials)
    serving.start()
    try:
        with open_channel(f"{HOST}:{port}", certificates=certificates_of(client)) as channel:
            try:
                channel.unary_unary("/nothing")(b"", timeout=60)
            except grpc.RpcError as error:
                return error.code() is grpc.StatusCode.UNIMPLEMENTED  # type: ignore[attr-defined]
        return True
    finally:
        serving.stop(None)

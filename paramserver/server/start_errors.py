"""Defines the error for a failed start, and binds the gRPC port with a useful error message.

gRPC does not report why it cannot bind a port, so this module finds the cause.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import grpc
import grpc.aio

from paramserver.consensus.transport import addresses

NewCredentials: TypeAlias = Callable[[], grpc.ServerCredentials]
"""gRPC hands out the first certificate of its credentials only once, so each port needs new credentials."""


class CannotStart(Exception):
    """The server cannot start, and exits with code 2. The message gives the cause and the remedy in one line."""


def bind(server: grpc.aio.Server, address: str, credentials: NewCredentials | None = None) -> None:
    """Bind `server` to `address`, with TLS if `credentials` is given. Raises `CannotStart`.

    Each resolved address is tested first, because gRPC would log a long error without returning the cause.
    """
    try:
        places = addresses.places(address)
    except OSError as error:
        raise cannot_bind(address, error.strerror or str(error)) from None
    try:
        for place in map(addresses.written, places):
            if credentials is None:
                bound = server.add_insecure_port(place)
            else:
                bound = server.add_secure_port(place, credentials())
            if not bound:
                break
        else:
            return
    except RuntimeError:
        pass
    raise cannot_bind(address, "the port is in use, or the address does not belong to this machine")


def cannot_bind(address: str, cause: str) -> CannotStart:
    foreign = "if this is a Service or NAT address, set --listen, --peer-listen and --lane-listen to 0.0.0.0:PORT"
    fix = "stop the process that uses the port (see ss -ltnp)" if "in use" in cause else foreign
    return CannotStart(f"cannot bind {address}: {cause}; {fix}, or change its entry in --members on every node")

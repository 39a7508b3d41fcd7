"""What keeps a server from starting.

Owns that refusal, and the ports that a server takes. Invariant: a port that cannot be had is refused with the cause,
which gRPC does not tell. Must not know: what is served.
"""

from __future__ import annotations

import grpc
import grpc.aio

from paramserver.consensus.transport import addresses


class CannotStart(Exception):
    """One line of cause and repair; the process ends with code 2."""


def bind(server: grpc.aio.Server, address: str, credentials: grpc.ServerCredentials | None = None) -> None:
    """Without `credentials` plain text. Each place is tried before gRPC binds it, which would say at length that it
    failed and not tell us why."""
    try:
        places = addresses.places(address)
    except OSError as error:
        raise cannot_bind(address, error.strerror or str(error)) from None
    try:
        for place in map(addresses.written, places):
            if credentials is None:
                bound = server.add_insecure_port(place)
            else:
                bound = server.add_secure_port(place, credentials)
            if not bound:
                break
        else:
            return
    except RuntimeError:
        pass
    raise cannot_bind(address, "the port is in use, or the address does not belong to this machine")


def cannot_bind(address: str, cause: str) -> CannotStart:
    return CannotStart(
        f"cannot bind {address}: {cause}; stop the process that uses the port (see ss -ltnp), or change this node's "
        "address in --members on every node"
    )

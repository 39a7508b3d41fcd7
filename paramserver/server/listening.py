"""Chooses where a server listens when its own host name resolves to loopback.

Debian and Ubuntu map a machine's own name to 127.0.1.1 in /etc/hosts. A server that bound that address would be
unreachable for the other members, and all of them would wait for each other.
"""

from __future__ import annotations

import logging
import socket
from dataclasses import replace

from paramserver.consensus.transport.addresses import split
from paramserver.server.config import NodeConfig, is_loopback
from paramserver.server.start_errors import CannotStart

log = logging.getLogger("paramserver")


def reachable(config: NodeConfig) -> NodeConfig:
    """Return the configuration to start with.

    If this node's name resolves to loopback and another member is remote, a server with TLS listens on all interfaces.
    Without TLS that could expose the cluster to more networks than intended, so the user must choose.

    Raises:
        CannotStart: the other members could not reach this node, and it has no certificates.
    """
    if not config.listen and (local := _loopback_behind(config.address)) and (remote := _remote_addresses(config)):
        host, port = split(config.address)
        everywhere = f"[::]:{port}" if all(":" in one for one in remote) else f"0.0.0.0:{port}"
        cause = f"{host} resolves to {local} on this machine (see /etc/hosts), which the other members cannot reach"
        if config.tls is None:
            raise CannotStart(f"{cause}; pass --listen with this machine's network address, or --listen {everywhere}")
        log.info("%s; listening on %s instead", cause, everywhere)
        config = replace(config, listen=everywhere)
    binds = {
        "--listen": config.bind,
        "--peer-listen": config.peer_listen,
        "--lane-listen": config.lane_listen,
        "--metrics-listen": config.metrics_listen,
    }
    for flag, address in binds.items():
        if address and (local := _loopback_behind(address)):
            log.warning(
                "%s resolves to %s on this machine (see /etc/hosts), so other machines cannot reach %s; "
                "if they need to, pass %s with this machine's network address",
                split(address)[0],
                local,
                address,
                flag,
            )
    return config


def _loopback_behind(address: str) -> str:
    """If the host name in `address` resolves only to loopback addresses, return the first of them.

    Otherwise, return "". The result is also "" if the host is explicitly loopback, such as `localhost` or 127.0.0.1.
    """
    if is_loopback(split(address)[0]):
        return ""
    found = _resolve(address)
    return found[0] if found and all(map(is_loopback, found)) else ""


def _remote_addresses(config: NodeConfig) -> list[str]:
    """Return the other members' IP addresses, except loopback addresses and members behind a tunnel."""
    others = [one for node, one in config.members.items() if node != config.node and one not in config.dial]
    return [found for address in others for found in _resolve(address) if not is_loopback(found)]


def _resolve(address: str) -> list[str]:
    try:
        return [str(where[0]) for *_, where in socket.getaddrinfo(*split(address), type=socket.SOCK_STREAM)]
    except OSError, UnicodeError:
        return []

"""Finds the address at which other machines can reach this one."""

from __future__ import annotations

import socket
from collections.abc import Sequence

from paramserver.net.interfaces import address_towards
from paramserver.net.interfaces import host_of as host_of


def own_address(servers: Sequence[str]) -> str:
    """Return this machine's address on the network that leads to the servers. This sends no packet to them."""
    if own := address_towards(map(host_of, servers)):
        return own
    # The servers run on this machine. Other machines reach it by the name that they use for the servers.
    return host_of(servers[0]) if len(host_of(servers[0])) <= 64 else socket.gethostname()

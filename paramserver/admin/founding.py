"""Founds a cluster on servers that wait with `--join-cluster`. `server/membership/lobby.py` is the other side."""

from __future__ import annotations

import secrets
from collections.abc import Sequence

from paramserver.admin.requests import PAUSE_S, Admin, RequestRejected, Unreachable
from paramserver.common.errors import Refusal
from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.v1 import paramserver_pb2 as pb

TICKET_BYTES = 16


@dataclass(frozen=True, slots=True)
class Founded:
    """`members` lists the founders by number. It is empty if the cluster already existed."""

    cluster: str
    members: dict[int, str]


def found(admin: Admin) -> Founded:
    """Found a cluster on all of `admin.servers`, unless one of them belongs to a cluster.

    Every server must respond, because a silent one might belong to a cluster. Raises `AdminError`.
    """
    ticket, deadline = secrets.token_bytes(TICKET_BYTES), admin.clock.monotonic() + admin.timeout_s
    while True:
        try:
            return _attempt(admin, ticket)
        except Refusal as refusal:
            if not refusal.retryable and refusal.code not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED"):
                raise RequestRejected(refusal.message, refusal.hint, code=refusal.code) from None
            if admin.clock.monotonic() >= deadline:
                hint = "unless the cluster runs at other addresses, start every listed server with --join-cluster"
                raise Unreachable(
                    f"no cluster was founded within {admin.timeout_s:g} s: {refusal.message}", hint
                ) from None
        admin.clock.sleep(PAUSE_S)


def _attempt(admin: Admin, ticket: bytes) -> Founded:
    waiting: dict[str, tuple[str, pb.InitResponse]] = {}
    failure = None
    for dialed in admin.hosts():
        try:
            response = admin.init(dialed, pb.InitRequest())
        except Refusal as refusal:
            failure = failure or refusal
            continue
        if response.cluster:
            return Founded(response.cluster.hex(), {})
        waiting[response.address] = dialed, response
    if failure is not None:
        raise failure
    _check_settings([response for _, response in waiting.values()])
    # All commands reserve in the same order, so one of them gets all servers.
    members = sorted(waiting)
    for address in members:
        if cluster := admin.init(waiting[address][0], pb.InitRequest(ticket=ticket)).cluster:
            return Founded(cluster.hex(), {})
    response = admin.init(waiting[members[0]][0], pb.InitRequest(ticket=ticket, members=members))
    return Founded(response.cluster.hex(), dict(enumerate(members, start=1)))


def _check_settings(servers: Sequence[pb.InitResponse]) -> None:
    for flag, field in (("--token", "token_digest"), ("--protocol", "protocol")):
        if odd := [one.address for one in servers if getattr(one, field) != getattr(servers[0], field)]:
            raise RequestRejected(
                f"{flag} differs between {servers[0].address} and {listed(odd, ', ')}, so no cluster was founded",
                f"start all servers with the same {flag}",
            )

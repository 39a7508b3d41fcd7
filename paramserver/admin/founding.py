"""Founds a cluster on servers that wait with `--join-cluster`. `server/membership/lobby.py` is the other side.

Each attempt starts from what the hosts report now, so the command can be repeated after any disturbance.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from paramserver.admin.requests import PAUSE_S, Admin, AdminError, RequestRejected, Unreachable
from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.net import hosts
from paramserver.v1 import paramserver_pb2 as pb

LEADERS_TIMEOUT_S = 3.0
START_ALL = "unless the cluster runs at other addresses, start every listed server with --join-cluster"
LEFTOVER = (
    "start the cluster's other servers; if these are left over from a deleted cluster, stop them or take them off the "
    "list, and repeat the command"
)


@dataclass(frozen=True, slots=True)
class Founded:
    """`members` lists the founders by number. It is empty if the cluster already existed."""

    cluster: str
    members: dict[int, str]


class _Hosts(NamedTuple):
    """The responses by dialed address, of the servers that belong to a cluster and of those that wait."""

    members: dict[str, pb.InitResponse]
    waiting: dict[str, pb.InitResponse]
    failure: Refusal | None
    token: str
    """The digest of the `--token` with which most hosts wait or have waited, or ""."""


def found(admin: Admin) -> Founded:
    """Found a cluster on all of `admin.servers` unless it exists, and return once every group has a leader.

    Every server must respond, because a silent one might belong to a cluster. Raises `AdminError`.
    """
    deadline, made = admin.clock.monotonic() + admin.timeout_s, Founded("", {})
    token = ""
    while True:
        try:
            seen = _ask_all(admin, token)
            token = seen.token
            if not seen.members:
                made, problem, hint = _found(admin, seen), "its groups have no leaders yet", "repeat the command"
            else:
                cluster = _await_leaders(admin, seen.members)
                return made if made.cluster == cluster else Founded(cluster, {})
        except Refusal as refusal:
            if not refusal.retryable and refusal.code not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED"):
                raise RequestRejected(refusal.message, refusal.hint, code=refusal.code) from None
            problem, hint = refusal.message, refusal.hint or START_ALL
        if admin.clock.monotonic() >= deadline:
            raise Unreachable(f"no cluster was founded within {admin.timeout_s:g} s: {problem}", hint)
        admin.clock.sleep(PAUSE_S)


def _ask_all(admin: Admin, token: str) -> _Hosts:
    """Ask every host, and leave out those of foreign clusters. `token` comes from the previous attempt.

    A foreign cluster has another name than the command, or else the waiting servers. It may also have another token.
    """
    answers, failures = {}, {}
    found = admin.hosts()
    for host, address in zip(found, hosts.by_address(found), strict=True):
        try:
            answers[host] = admin.init(address, pb.InitRequest())
        except Refusal as refusal:
            failures[host] = refusal
    names = {admin.cluster_name} - {""} or {one.name for one in answers.values() if not one.cluster}
    # A cluster without a name may be the intended one, whose servers have not been given the name yet.
    wanted = {str(host): one for host, one in answers.items() if one.name in ("", *names) or names <= {""}}
    if token := token or _token_of_most(wanted.values()):
        wanted = {host: one for host, one in wanted.items() if not one.cluster or one.token_digest in ("", token)}
    failure = next((refusal for host, refusal in failures.items() if not _is_unused(host, answers)), None)
    if answers and not wanted:
        failure = failure or Refusal(Reason.INVALID, f"no listed server has the cluster name {admin.cluster_name!r}")
    members = {host: one for host, one in wanted.items() if one.cluster}
    return _Hosts(members, {host: one for host, one in wanted.items() if not one.cluster}, failure, token)


def _token_of_most(answers: Collection[pb.InitResponse]) -> str:
    """Return the token's digest if most servers wait with it. A few servers with a wrong token must found nothing."""
    waiting = {one.address: one.token_digest for one in answers if not one.cluster}
    counts, members = Counter(waiting.values()), sum(bool(one.cluster) for one in answers)
    return next((digest for digest, count in counts.items() if 2 * count > len(waiting) + members), "")


def _is_unused(host: str, answers: Mapping[str, pb.InitResponse]) -> bool:
    """Return whether a DNS name's silent host is only a further address of servers that have responded.

    That is a second address of this machine, or an address of an IP version on which no server responds.
    """
    if not isinstance(host, hosts.Host):
        return False
    if any(hosts.is_second_address(host, of=one) for one in answers):
        return True
    siblings = [one for one in answers if isinstance(one, hosts.Host) and one.name == host.name]
    return {one.startswith("[") for one in siblings} == {not host.startswith("[")}


def _found(admin: Admin, seen: _Hosts) -> Founded:
    """Give the list of founders to the first of them. Two commands at once choose the same one."""
    if seen.failure is not None:
        raise seen.failure
    _check_settings(list(seen.waiting.values()))
    if admin.cluster_name != (name := next(iter(seen.waiting.values())).name) and admin.cluster_name:
        raise RequestRejected(
            f"the servers lack the cluster name {admin.cluster_name!r}", "start them with --cluster-name"
        )
    admin.cluster_name = name
    dialed = {response.address: host for host, response in seen.waiting.items()}
    members = sorted(dialed)
    response = admin.init(dialed[members[0]], pb.InitRequest(members=members))
    # Only a server that was still waiting reports its address.
    return Founded(response.cluster.hex(), dict(enumerate(members, start=1)) if response.address else {})


def _await_leaders(admin: Admin, members: Mapping[str, pb.InitResponse]) -> str:
    """Return the id of the servers' cluster. Raises a retryable `Refusal` unless each of its groups has a leader."""
    asking = admin.for_servers(list(members), min(admin.timeout_s, LEADERS_TIMEOUT_S))
    try:
        described, view = asking.describe(), asking.members()
    except (AdminError, Refusal) as error:
        # Even two clusters may be temporary, because a founder without a leader soon waits again.
        cause = error.cause if isinstance(error, AdminError) else error.message
        raise Refusal(
            Reason.NOT_READY, f"a cluster exists at {listed(members, ', ')}, but {cause}", hint=LEFTOVER
        ) from None
    # Another cluster can take over the addresses between the two requests. Its leaders do not count.
    is_same = described is not None and described.cluster == asking.cluster
    led = {group.group for group in view.groups if group.leader_node and is_same}
    if described is None or any(group.group not in led for group in described.groups):
        raise Refusal(Reason.NOT_READY, "a cluster exists, but not all of its groups have a leader", hint=LEFTOVER)
    return described.cluster.hex()


def _check_settings(servers: Sequence[pb.InitResponse]) -> None:
    for flag, field in (("--token", "token_digest"), ("--protocol", "protocol"), ("--cluster-name", "name")):
        if odd := [one.address for one in servers if getattr(one, field) != getattr(servers[0], field)]:
            raise RequestRejected(
                f"{flag} differs between {servers[0].address} and {listed(odd, ', ')}, so no cluster was founded",
                f"start all servers with the same {flag}",
            )

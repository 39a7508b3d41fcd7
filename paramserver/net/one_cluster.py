"""Determines which cluster a list of hosts refers to. Servers, workers and commands all use it (I13 one-cluster).

The caller expands its DNS names (`hosts.py`), and asks every host for its cluster's description. Then:

1. If the caller states a cluster name, servers with another name or none are ignored.
2. A cluster that the caller recognizes as its own is the result, for example that of its session file.
3. If several clusters remain, the caller gets an error that names them. The exception is a cluster that has most of the
   hosts, and lists all the others as its own members. It has merely lost their addresses.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass

from paramserver.common.errors import Reason, Refusal
from paramserver.net.identity import ClusterIdentity
from paramserver.v1 import paramserver_pb2 as pb

NAME_VARIABLE = "PARAMSERVER_CLUSTER_NAME"
HINT = "list only servers that belong to the same cluster, or state its name (--cluster-name)"
NAME_HINT = f"check the addresses, and that the servers have the same --cluster-name as this caller ({NAME_VARIABLE})"


def stated_name(environment: Mapping[str, str] = os.environ) -> str:
    return environment.get(NAME_VARIABLE, "").strip()


def identity_of(description: pb.ClusterDescription) -> ClusterIdentity:
    folders = {node.node_uuid for node in description.nodes if node.node_uuid and node.state != pb.NODE_REMOVED}
    return ClusterIdentity(description.cluster, frozenset(folders), description.founding)


def addresses_of(description: pb.ClusterDescription) -> set[str]:
    """Return the addresses of the cluster's current nodes."""
    return {node.address for node in description.nodes if node.state != pb.NODE_REMOVED}


@dataclass(frozen=True, slots=True)
class _Found:
    """A cluster, with its newest description and the hosts that have responded for it."""

    description: pb.ClusterDescription
    hosts: list[str]


class Search:
    """Collects the responses of `hosts`. The result does not depend on their order."""

    def __init__(
        self, hosts: Iterable[str], *, name: str = "", is_own: Callable[[pb.ClusterDescription], bool] = lambda _: False
    ) -> None:
        self.hosts = list(dict.fromkeys(hosts))
        self._name = name
        self._is_own = is_own
        self._pending = set(self.hosts)
        self._answers: dict[str, pb.ClusterDescription] = {}
        self.strangers: dict[str, str] = {}
        """The hosts that have another cluster name, each with a description of its cluster."""

    async def run(self, ask: Callable[[str], Awaitable[pb.ClusterDescription | None]]) -> pb.ClusterDescription | None:
        """Ask all hosts at once, and return the `result` as soon as it is settled."""
        asking = {asyncio.ensure_future(ask(host)): host for host in self.hosts}
        try:
            while not self.is_settled:
                done, _ = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
                for task in [task for task in asking if task in done]:
                    self.add(asking.pop(task), task.result())
            return self.result()
        finally:
            for task in asking:
                task.cancel()

    def add(self, host: str, description: pb.ClusterDescription | None) -> None:
        """Record a host's response, or with None that it gave none."""
        self._pending.discard(host)
        if description is not None and self._name in ("", description.name):
            self._answers[host] = description
        elif description is not None:
            self.strangers[host] = (
                f"the cluster {description.name!r}" if description.name else "a cluster without a name"
            )

    @property
    def has_candidates(self) -> bool:
        return bool(self._answers)

    @property
    def is_settled(self) -> bool:
        """Whether no further response can change the result."""
        return not self._pending or self._evident() is not None

    def result(self) -> pb.ClusterDescription | None:
        """Return the cluster's newest description, or None if no host has one. Raises `Refusal` if it is unclear."""
        found = self._clusters()
        if (chosen := self._evident() or (found[0] if len(found) == 1 else None)) is not None:
            return chosen.description
        if found:
            raise Refusal(Reason.INVALID, _mixed(found), hint=HINT)
        if self.strangers:
            named = (f"{host} belongs to {cluster}" for host, cluster in self.strangers.items())
            message = f"no server that responds has the cluster name {self._name!r}: {', '.join(sorted(named))}"
            raise Refusal(Reason.INVALID, message, hint=NAME_HINT)
        return None

    def hosts_of(self, description: pb.ClusterDescription) -> list[str]:
        """Return the hosts that have responded for the cluster of the `result`."""
        return next(one.hosts for one in self._clusters() if one.description is description)

    def _evident(self) -> _Found | None:
        found = self._clusters()
        own = [one for one in found if self._is_own(one.description)]
        large = [one for one in found if 2 * len(one.hosts) > len(self.hosts)]
        others = {*self._pending, *self._answers}
        return next(iter(own + [one for one in large if others <= {*one.hosts, *addresses_of(one.description)}]), None)

    def _clusters(self) -> list[_Found]:
        found: list[_Found] = []
        # Start with the newest description, because a server that is waiting to join does not know the other nodes.
        for host, description in sorted(self._answers.items(), key=lambda one: (-one[1].directory, one[0])):
            identity = identity_of(description)
            for one in found:
                if one.description.cluster == identity.cluster and not identity_of(one.description).begun_anew(
                    identity
                ):
                    one.hosts.append(host)
                    break
            else:
                found.append(_Found(description, [host]))
        return found


def _mixed(found: list[_Found]) -> str:
    """Return a message that lists the cluster of each server."""
    # A recreated cluster has the same id as the original.
    again = len({one.description.cluster for one in found}) < len(found)
    told = []
    for one in found:
        identity, name = identity_of(one.description), one.description.name
        cluster = f"{identity}" + f" ({name!r})" * bool(name) + f" with data directories {_folders(identity)}" * again
        told += [f"{host} to {cluster}" for host in one.hosts]
    return f"the servers belong to different clusters: {', '.join(sorted(told))}"


def _folders(identity: ClusterIdentity) -> str:
    return "+".join(folder.hex()[:6] for folder in sorted(identity.folders)[:3]) or "unknown"

"""Discovers the cluster's nodes and groups, and listens for leader announcements (C7 announced-leaders).

`Discovery` gets the first description of the cluster. `WatchStreams` then keeps a stream open to every node, and passes
each announcement to `Routes` immediately. It reopens a broken stream after a jittered delay, until the node leaves the
cluster or the client closes.

The client uses the newest description that any node has sent, and ignores servers that belong to another cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from paramserver.common.errors import Reason, Refusal, shown
from paramserver.common.listing import listed
from paramserver.errors import Unavailable
from paramserver.net import hosts, resolver
from paramserver.net.access import Access
from paramserver.net.identity import ClusterIdentity, Metadata
from paramserver.net.one_cluster import Search, identity_of
from paramserver.net.tls_problems import HOW
from paramserver.net.zones import zone_problems
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.cluster.session import Remembered
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.transport.network import Method, Names, Network
from paramserver.worker.transport.refusals import transient
from paramserver.worker.transport.retry import Backoff, BackoffOptions

DESCRIBE_TIMEOUT_S = 1.0
DESCRIBE_TIMEOUT_MOST_S = 8.0
"""The timeout of a request for the cluster's description starts at DESCRIBE_TIMEOUT_S. It doubles up to this limit each
time that all servers time out, because a slow link may need longer.
"""
LEARN_ATTEMPTS = 5
SEARCH_S = 1.0
WATCH_BACKOFF = BackoffOptions(first_ms=10, most_ms=250)


@dataclass(frozen=True, slots=True)
class NodeAddress:
    node: int
    address: str


@dataclass(slots=True)
class Cluster:
    """The newest known description of the cluster.

    Attributes:
        groups: The nodes that host a replica of each group.
        directory: The version of the description.
        zones: The zone that the server at each address has reported.
    """

    identity: bytes
    nodes: dict[int, NodeAddress]
    groups: dict[int, tuple[int, ...]]
    directory: int = 0
    zones: dict[str, str] = field(default_factory=dict)
    folders: frozenset[bytes] = frozenset()
    """The ids of the nodes' data directories."""
    access: Access = Access.WORKER
    """What this client may do while the cluster is closed."""
    founding: bytes = b""
    """The cluster's random id, or empty until the client has learned it."""
    on_change: Callable[[], None] = lambda: None
    """Called after a description has been adopted."""

    @property
    def named(self) -> ClusterIdentity:
        return ClusterIdentity(self.identity, self.folders, self.founding)

    def metadata(self) -> Metadata:
        """Return the gRPC metadata that identifies this cluster, so that other clusters' servers reject the call."""
        return self.named.metadata() + self.access.metadata()

    def learn(self, description: pb.ClusterDescription) -> bool:
        """Adopt a server's description. Return False if it is outdated, has no nodes or describes another cluster."""
        told = identity_of(description)
        if description.directory < self.directory or told.cluster != self.identity:
            return False
        nodes = {node.node: NodeAddress(node.node, node.address) for node in _members(description)}
        if not nodes:
            return False
        self.nodes = nodes
        self.groups = {group.group: tuple(member.node for member in group.members) for group in description.groups}
        self.directory = description.directory
        self.folders, self.founding = told.folders or self.folders, self.founding or told.founding
        places = {node.address for node in nodes.values()}
        self.zones = {address: zone for address, zone in self.zones.items() if address in places}
        if description.node in nodes:
            self.set_zone(nodes[description.node].address, description.zone)
        self.on_change()
        return True

    def set_zone(self, address: str, zone: str) -> None:
        """Record the zone that the server at `address` reported. An empty or invalid name removes the entry."""
        if zone and not list(zone_problems("zone", zone)):
            self.zones[address] = zone
        else:
            self.zones.pop(address, None)

    def addresses(self, group: int) -> tuple[str, ...]:
        """Return the addresses of the group's replicas, or of all nodes if the group's members are unknown."""
        members = [self.nodes[node].address for node in self.groups.get(group, ()) if node in self.nodes]
        return tuple(members) or tuple(node.address for node in self.nodes.values())


def described_problems(problems: dict[str, str]) -> str:
    """List the problem of each address. A TLS problem already begins with its address."""
    named = (text if text.startswith(f"{server} ") else f"{server}: {text}" for server, text in problems.items())
    return listed(sorted(text.removesuffix(f"; {HOW}") for text in named))


def tls_hint(problems: dict[str, str]) -> str:
    hint = f"check this client's tls=, or PARAMSERVER_TLS_CA, PARAMSERVER_TLS_CERT and PARAMSERVER_TLS_KEY; {HOW}"
    return hint if any(HOW in text for text in problems.values()) else ""


def dns_hint(problems: dict[str, str]) -> str:
    return resolver.HINT if problems and all("DNS" in text for text in problems.values()) else ""


class Discovery:
    """Queries the servers that the user listed until one of them describes the cluster."""

    def __init__(
        self,
        network: Network,
        servers: Sequence[str],
        *,
        patience_s: float = DESCRIBE_TIMEOUT_S,
        remembered: Remembered | None = None,
        name: str = "",
    ) -> None:
        """`patience_s` is the timeout of the first attempt. `remembered` comes from the client's session file.

        `name` is the name that the cluster must have, if any.
        """
        self._name = name
        self._network = network
        self._servers = servers
        self._remembered = remembered
        self._patience_s = min(patience_s, DESCRIBE_TIMEOUT_S)
        self.problems: dict[str, str] = {}
        """Why the last attempt failed, for each address."""
        self._final: set[str] = set()
        """The addresses that failed with a permanent error."""
        self._hint = "check that these are the addresses of paramserver nodes"

    async def run(self, routes: Routes) -> Cluster:
        """Return the cluster's description. This call has no timeout, so the caller must cancel it.

        Raises:
            Unavailable: Every address failed with a permanent error.
            Refusal: The servers belong to different clusters, or none has the stated name.
        """
        backoff = Backoff(BackoffOptions(first_ms=20, most_ms=500))
        while True:
            began_s = asyncio.get_running_loop().time()
            addresses = await self._hosts()
            description = await self._find(addresses)
            if description is not None:
                return _cluster(description, routes)
            if asyncio.get_running_loop().time() - began_s >= self._patience_s:
                self._patience_s = min(2 * self._patience_s, DESCRIBE_TIMEOUT_MOST_S)
            if self._final.issuperset(addresses):
                reasons = described_problems(self.problems)
                raise Unavailable(
                    f"no server returned a cluster description ({reasons})", tls_hint(self.problems) or self._hint
                )
            await asyncio.sleep(backoff.next_s())

    async def again(self) -> pb.ClusterDescription | None:
        """Ask the hosts once more. By now, every call names the client's cluster, so other clusters reject it."""
        with contextlib.suppress(Refusal):
            return await Search(await self._hosts()).run(self._ask)
        return None

    async def _hosts(self) -> Sequence[str]:
        network = self._network
        if not isinstance(network, Names) or not any(map(hosts.is_name, self._servers)):
            return self._servers
        # The caller's timeout may end this wait, so record its cause first.
        pending = [] if self.problems else list(filter(hosts.is_name, self._servers))
        self.problems.update(dict.fromkeys(pending, "DNS has not resolved this name"))
        found = await run_in_thread(lambda: network.hosts(self._servers))
        for name in pending:
            self.problems.pop(name, None)
        self.problems.update({one: one.problem for one in found if isinstance(one, hosts.Unresolved)})
        return found

    async def _find(self, addresses: Sequence[str]) -> pb.ClusterDescription | None:
        """Ask the hosts. If none is in the session's cluster, also ask at that cluster's last known addresses."""
        search = Search(addresses, name=self._name, is_own=self._is_remembered)
        try:
            found = await search.run(self._ask)
        except Refusal:
            if (remembered := await self._at_last_addresses(addresses)) is not None:
                return remembered
            if not search.strangers or search.has_candidates or len(search.strangers) == len(search.hosts):
                raise
            # A silent host may still turn out to have the name.
            self.problems.update({host: f"it belongs to {cluster}" for host, cluster in search.strangers.items()})
            return None
        if found is not None and self._is_remembered(found):
            return found
        return await self._at_last_addresses(addresses) if found is None else await self._instead_of(found, addresses)

    async def _instead_of(self, found: pb.ClusterDescription, addresses: Sequence[str]) -> pb.ClusterDescription:
        """A cluster with another derived id is the user's choice, so it stays."""
        is_recreated = self._remembered is not None and found.cluster == self._remembered.cluster.cluster
        return (await self._at_last_addresses(addresses) if is_recreated else None) or found

    async def _at_last_addresses(self, asked: Sequence[str]) -> pb.ClusterDescription | None:
        others = [one for one in (self._remembered.addresses if self._remembered else ()) if one not in asked]
        found = await asyncio.gather(*map(self._ask, others))
        return next((one for one in found if one is not None and self._is_remembered(one)), None)

    def _is_remembered(self, description: pb.ClusterDescription) -> bool:
        is_named = self._name in ("", description.name)
        return is_named and self._remembered is not None and self._remembered.is_described_by(description)

    async def _ask(self, address: str) -> pb.ClusterDescription | None:
        try:
            request = pb.DescribeClusterRequest()
            found: pb.ClusterDescription = await self._network.call(
                address, Method.DESCRIBE_CLUSTER, request, self._patience_s
            )
        except Refusal as refusal:
            if not isinstance(address, hosts.Unresolved) or refusal.code != "DEADLINE_EXCEEDED":
                self.problems[address] = refusal.message
            if refusal.reason is Reason.UNTRUSTED:
                self._hint = refusal.hint or self._hint
            (self._final.discard if transient(refusal) else self._final.add)(address)
            return None
        if not found.nodes:
            self.problems[address] = "it returned a cluster description without nodes"
            return None
        if not found.token_digest:  # Every supported release sends this field, also without a --token.
            self.problems[address] = "it runs a release before 0.12.0"
            self._hint = "upgrade the servers to 0.12.0 or later, or use a client of their release"
            self._final.add(address)
            return None
        return found


def _cluster(description: pb.ClusterDescription, routes: Routes) -> Cluster:
    cluster = Cluster(bytes(description.cluster), {}, {})
    cluster.learn(description)
    for group in description.groups:
        if group.leader_node in cluster.nodes:
            address = cluster.nodes[group.leader_node].address
            # The describing node may know the leader only second-hand. Use this route until the leader announces
            # itself.
            routes.learn(group=group.group, term=group.term, address=address, node=group.leader_node)
    return cluster


def _members(description: pb.ClusterDescription) -> list[pb.NodeDescription]:
    return [node for node in description.nodes if node.state != pb.NODE_REMOVED]


class WatchStreams:
    """A client's announcement streams, one per node.

    While all of them are broken, `discovery` looks for the cluster, whose servers may have restarted elsewhere.
    """

    def __init__(
        self, network: Network, cluster: Cluster, routes: Routes, name: str, discovery: Discovery | None = None
    ) -> None:
        self._discovery = discovery
        self._is_searching = False
        self._network = network
        self._cluster = cluster
        self._routes = routes
        self._name = name
        self._tasks: dict[NodeAddress, asyncio.Task[None]] = {}
        self._others: dict[asyncio.Task[None], None] = {}
        """The unfinished tasks that `close` must await, as an ordered set. Each is either a cancelled stream or a
        request for the cluster's description.
        """
        self._broken: dict[int, str] = {}
        self._asking = asyncio.Lock()
        self._lost = asyncio.Event()
        """Wakes the tasks that are waiting to reconnect (see `_pause`). When a stream that had delivered an
        announcement breaks, this event is set and then replaced with a new event.
        """

    def start(self) -> None:
        """Open a stream to each current node, and close those to former nodes. Call this when the nodes change."""
        known = dict.fromkeys(self._cluster.nodes.values())
        for node in known:
            if node not in self._tasks:
                self._tasks[node] = asyncio.create_task(self._watch(node))
        for node in [node for node in self._tasks if node not in known]:
            task = self._tasks.pop(node)
            self._keep(task)
            task.cancel()
            self._broken.pop(node.node, None)

    def unreachable(self) -> dict[int, str]:
        """Return the nodes that have no connection, with the reason for each."""
        return {
            node: self._broken.get(node, "no connection")
            for node, known in sorted(self._cluster.nodes.items())
            if not self._network.reachable(known.address)
        }

    async def close(self) -> None:
        tasks = [*self._tasks.values(), *self._others]
        for task in tasks:
            task.cancel()
        for task in tasks:
            with contextlib.suppress(asyncio.CancelledError):
                await task

    async def _watch(self, node: NodeAddress) -> None:
        request = pb.AnnouncementsRequest(cluster=self._cluster.identity, client=self._name)
        backoff = Backoff(WATCH_BACKOFF, budget=self._routes.retries)
        while True:
            later_ms, announced = 0, False
            try:
                async with contextlib.aclosing(self._network.announcements(node.address, request)) as announcements:
                    async for news in announcements:
                        announced = True
                        backoff.reset()
                        self._broken.pop(node.node, None)
                        if news.directory:
                            self._keep(asyncio.create_task(self._learn(node, news.directory)))
                            continue
                        if news.zone:
                            self._cluster.set_zone(node.address, news.zone)
                            continue
                        self._routes.learn(group=news.group, term=news.term, address=news.address, node=news.node)
                problem = "it ended the stream"
            except Refusal as refusal:
                problem, later_ms = refusal.message, refusal.retry_after_ms
                if refusal.reason is Reason.WRONG_CLUSTER:
                    problem = f"it belongs to another cluster: {problem}"
            self._broken[node.node] = shown(problem)
            # Forget the node's zone. If the node still has a zone, it reports that zone again on the next stream.
            self._cluster.set_zone(node.address, "")
            if self._discovery is not None and self._is_lost() and not self._is_searching:
                self._is_searching = True
                self._keep(asyncio.create_task(self._search(self._discovery)))
            if announced:
                self._lost.set()
                self._lost = asyncio.Event()
            await self._pause(backoff, later_ms)

    def _is_lost(self) -> bool:
        return self._cluster.nodes.keys() <= self._broken.keys()

    async def _search(self, discovery: Discovery) -> None:
        await asyncio.sleep(SEARCH_S)
        if self._is_lost() and (found := await discovery.again()) is not None and self._cluster.learn(found):
            self.start()
        self._is_searching = False

    async def _pause(self, backoff: Backoff, later_ms: int) -> None:
        """Wait before reconnecting to a node.

        The wait ends early if the stream to a different node breaks. The node that this task reconnects to may have
        restarted by then, and may become the next leader. A wait that the server requested (`later_ms`) is never
        shortened.
        """
        if later_ms:
            await asyncio.sleep(backoff.next_s(later_ms))
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(backoff.next_s()):
                await self._lost.wait()
            backoff.reset()

    def _keep(self, task: asyncio.Task[None]) -> None:
        self._others[task] = None
        task.add_done_callback(lambda done: self._others.pop(done, None))

    async def _learn(self, node: NodeAddress, version: int) -> None:
        """Fetch the cluster's description from `node`, which has announced that the nodes or group members changed.

        A few attempts are enough, because the node repeats the announcement whenever its stream is reopened.
        """
        backoff = Backoff(WATCH_BACKOFF)
        async with self._asking:
            for _ in range(LEARN_ATTEMPTS):
                if version <= self._cluster.directory:
                    return
                request = pb.DescribeClusterRequest()
                try:
                    found = await self._network.call(node.address, Method.DESCRIBE_CLUSTER, request, DESCRIBE_TIMEOUT_S)
                except Refusal:
                    await asyncio.sleep(backoff.next_s())
                    continue
                if self._cluster.learn(found):
                    self.start()
                return

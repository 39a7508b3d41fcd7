"""The nodes and groups of the cluster, and a stream from every node on which leaders announce themselves (C7
announced-leaders).

Owns discovery and the tasks that watch these streams. Invariants: every announcement reaches the routes as soon as it
arrives; a stream that broke is opened again, after a jittered wait, for as long as its node belongs to the cluster and
the client is open; a node's description of nodes and members is used unless a newer one is known; what a server of
another cluster says is ignored. Must not know: models.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field

from paramserver.common.errors import Reason, Refusal, shown
from paramserver.common.listing import listed
from paramserver.net.identity import ClusterIdentity, Metadata
from paramserver.net.one_cluster import addresses_of, identity_of, one_cluster
from paramserver.net.zones import zone_problems
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.errors import Unavailable
from paramserver.worker.transport.network import Method, Network
from paramserver.worker.transport.refusals import transient
from paramserver.worker.transport.retry import Backoff, BackoffOptions

DESCRIBE_TIMEOUT_S = 1.0
DESCRIBE_TIMEOUT_MOST_S = 8.0
"""Of one attempt to have one server describe the cluster. Doubled after each round that no server answered, because a
slow link may need more than the first."""
LEARN_ATTEMPTS = 5
WATCH_BACKOFF = BackoffOptions(first_ms=10, most_ms=250)


@dataclass(frozen=True, slots=True)
class NodeAddress:
    node: int
    address: str


@dataclass(slots=True)
class Cluster:
    """The newest description of the cluster. `groups`: group -> nodes with a replica. `directory`: version of the
    description. `zones`: address -> zone, as the server there said."""

    identity: bytes
    nodes: dict[int, NodeAddress]
    groups: dict[int, tuple[int, ...]]
    directory: int = 0
    zones: dict[str, str] = field(default_factory=dict)
    folders: frozenset[bytes] = frozenset()
    """Ids of the nodes' data folders. A cluster that was created anew on the same addresses has others."""

    def metadata(self) -> Metadata:
        """What calls to this cluster carry, so that a server of another one refuses them."""
        return ClusterIdentity(self.identity, self.folders).metadata()

    def learn(self, description: pb.ClusterDescription) -> bool:
        """Take a server's description. Returns False if it is of another cluster, or a newer one is known."""
        told = identity_of(description)
        if description.directory < self.directory or told.cluster != self.identity:
            return False
        nodes = {node.node: NodeAddress(node.node, node.address) for node in _members(description)}
        if not nodes:
            return False
        self.nodes = nodes
        self.groups = {group.group: tuple(member.node for member in group.members) for group in description.groups}
        self.directory = description.directory
        self.folders = told.folders or self.folders
        places = {node.address for node in nodes.values()}
        self.zones = {address: zone for address, zone in self.zones.items() if address in places}
        if description.node in nodes:
            self.set_zone(nodes[description.node].address, description.zone)
        return True

    def set_zone(self, address: str, zone: str) -> None:
        """The server at `address` named its zone. An invalid name counts as none."""
        if zone and not list(zone_problems("zone", zone)):
            self.zones[address] = zone
        else:
            self.zones.pop(address, None)

    def addresses(self, group: int) -> tuple[str, ...]:
        """Addresses of the nodes with a replica of the group, or of all nodes if these are not known."""
        members = [self.nodes[node].address for node in self.groups.get(group, ()) if node in self.nodes]
        return tuple(members) or tuple(node.address for node in self.nodes.values())


class Discovery:
    """Asks the servers that the user named until one describes the cluster."""

    def __init__(self, network: Network, servers: Sequence[str], *, patience_s: float = DESCRIBE_TIMEOUT_S) -> None:
        """`patience_s`: how long the first attempt waits for a server."""
        self._network = network
        self._servers = servers
        self._patience_s = min(patience_s, DESCRIBE_TIMEOUT_S)
        self.problems: dict[str, str] = {}
        """By address: why the last attempt there failed."""
        self._final: set[str] = set()
        """Addresses whose refusal is final: asking again would give the same."""
        self._hint = "are these addresses of paramserver?"

    async def run(self, routes: Routes) -> Cluster:
        """Return the cluster. Has no time limit of its own: the caller cancels it. Raises Unavailable when every
        address refused for good, and Refusal when the servers belong to different clusters."""
        backoff = Backoff(BackoffOptions(first_ms=20, most_ms=500))
        while True:
            began_s = asyncio.get_running_loop().time()
            description = await self._ask_all()
            if description is not None:
                return _cluster(description, routes)
            if asyncio.get_running_loop().time() - began_s >= self._patience_s:
                self._patience_s = min(2 * self._patience_s, DESCRIBE_TIMEOUT_MOST_S)
            if self._final.issuperset(self._servers):
                reasons = listed(f"{server}: {problem}" for server, problem in sorted(self.problems.items()))
                raise Unavailable(f"no server describes a cluster ({reasons})", self._hint)
            await asyncio.sleep(backoff.next_s())

    async def _ask_all(self) -> pb.ClusterDescription | None:
        """Ask every server, and return one answer. Servers that the answers name as members are not waited for; others
        are, because they may belong to another cluster."""
        asking = {asyncio.create_task(self._ask(address)): address for address in self._servers}
        answers: dict[str, pb.ClusterDescription] = {}
        try:
            while asking:
                done, _ = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
                for task in [task for task in asking if task in done]:
                    address = asking.pop(task)
                    if (description := task.result()) is not None:
                        answers[address] = description
                if any(addresses_of(one).issuperset(asking.values()) for one in answers.values()):
                    break
            return one_cluster(answers) if answers else None
        finally:
            for task in asking:
                task.cancel()

    async def _ask(self, address: str) -> pb.ClusterDescription | None:
        try:
            request = pb.DescribeClusterRequest()
            found: pb.ClusterDescription = await self._network.call(
                address, Method.DESCRIBE_CLUSTER, request, self._patience_s
            )
        except Refusal as refusal:
            self.problems[address] = refusal.message
            if refusal.reason is Reason.UNTRUSTED:
                self._hint = refusal.hint or self._hint
            (self._final.discard if transient(refusal) else self._final.add)(address)
            return None
        if not found.nodes:
            self.problems[address] = "it describes a cluster without nodes"
            return None
        return found


def _cluster(description: pb.ClusterDescription, routes: Routes) -> Cluster:
    cluster = Cluster(bytes(description.cluster), {}, {})
    cluster.learn(description)
    for group in description.groups:
        if group.leader_node in cluster.nodes:
            address = cluster.nodes[group.leader_node].address
            # Another node says so, not the leader itself. It serves until the leader announces itself.
            routes.learn(group=group.group, term=group.term, address=address, node=group.leader_node)
    return cluster


def _members(description: pb.ClusterDescription) -> list[pb.NodeDescription]:
    return [node for node in description.nodes if node.state != pb.NODE_REMOVED]


class WatchStreams:
    """The announcement streams of a client, one from each node."""

    def __init__(self, network: Network, cluster: Cluster, routes: Routes, name: str) -> None:
        self._network = network
        self._cluster = cluster
        self._routes = routes
        self._name = name
        self._tasks: dict[NodeAddress, asyncio.Task[None]] = {}
        self._others: dict[asyncio.Task[None], None] = {}
        """Requests for a description, and cancelled watches, that have not ended yet; in order."""
        self._broken: dict[int, str] = {}
        self._asking = asyncio.Lock()
        self._lost = asyncio.Event()
        """Set, and replaced, when the stream of a node that has announced something breaks."""

    def start(self) -> None:
        """Watch every node of the cluster as it is now, and no others. May be called again when that changed."""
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
        """Node -> why, for the nodes without a connection."""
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
            self._cluster.set_zone(node.address, "")  # on the next stream it names its zone again, if it has one
            if announced:
                self._lost.set()
                self._lost = asyncio.Event()
            await self._pause(backoff, later_ms)

    async def _pause(self, backoff: Backoff, later_ms: int) -> None:
        """Wait before the next attempt. The loss of another node ends the wait, because this node may have restarted
        meanwhile and become the next leader. A wait that the server requested is never shortened."""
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
        """Nodes or members changed, as `node` announced: have it describe the cluster. A few attempts are enough, for
        it announces the change again whenever its stream is reopened."""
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

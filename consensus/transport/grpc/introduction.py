"""Run the introduction, a handshake in which two nodes exchange and store their identities (I2 node-identity).

A node is identified by the UUID of its data directory (`folder` in the code). Each start of its process draws a random
`life`, which the directory and the peers store under the start's number, the incarnation. A directory whose history
lacks a start that a peer has seen is therefore a copy, however often it has been started since.

Nodes also exchange *known answers*, which are the results of fixed test computations. Matching results show that the
nodes' arithmetic is bit-identical. Each known answer is named after a *feature*, so the names also show which features
a node supports.

Invariants:

* A node confirms a peer's UUID only after storing it durably.
* A known node with a different UUID is always rejected, and the rejection names the command that fixes it.
* A directory that lacks the last start which this node has seen is rejected as outdated.
* A new start is accepted only once the previous one is gone. If both respond, the new one is a clone.
* A node with a new directory takes part only after every other member has confirmed its UUID.
* A node with a new directory founds no cluster once it knows that its cluster exists (I8 one-founding).
* A node of a release that is too old is rejected, and the rejection names the upgrade step.
* Nodes that know different random cluster IDs reject each other.

A rejection does not show which of the two nodes is out of date. This module only lists the `disputes`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from enum import Enum, auto
from types import MappingProxyType
from typing import Protocol

from paramserver.consensus.core.configuration import ADDRESS_BYTES_MAX
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.core.protocols import PAXOS, RAFT
from paramserver.consensus.transport.errors import IntroductionRefused
from paramserver.consensus.transport.messages import NUMBER_MAX
from paramserver.consensus.transport.sockets.wire import Origin
from paramserver.consensus.v1 import consensus_pb2 as pb

PROTOCOL = 2
PROTOCOLS = {RAFT: PROTOCOL, PAXOS: 3}
"""The wire version that a node announces for each consensus protocol.

Releases without Paxos accept only version 2, so they reject a node that runs Paxos (X5 one-protocol).
"""
UUID_BYTES = 16
LIFE_BYTES_MAX = 16
PORT_MAX = 65535
DURABILITY_MAX = 32
"""The maximum number of characters kept from a peer's durability setting."""
DISPUTES_MAX = 64

_log = logging.getLogger(__name__)


class Objection(Enum):
    """The kinds of rejection on which the rejected node must act."""

    OTHER_DIRECTORY = auto()
    """The peer has a different data directory on record for this node ID."""
    OUTDATED = auto()
    """The peer knows a start that this directory lacks."""
    INCOMPATIBLE = auto()
    """This node's release is too old, its arithmetic differs, or it lacks a feature that is in use."""


async def _is_gone(_node: NodeId) -> bytes | None:
    return b""


class DirectoryIdentity(Protocol):
    """The part of `paramserver.consensus.storage.identity.NodeIdentity` that introductions use."""

    @property
    def cluster(self) -> bytes: ...

    @property
    def node(self) -> NodeId: ...

    @property
    def uuid(self) -> bytes: ...

    @property
    def protocol(self) -> str: ...

    @property
    def peers(self) -> dict[NodeId, bytes]: ...

    @property
    def lives(self) -> dict[NodeId, tuple[int, bytes]]: ...

    @property
    def runs(self) -> Mapping[int, bytes]: ...

    @property
    def features(self) -> dict[NodeId, frozenset[str]]: ...

    @property
    def activated(self) -> bool: ...

    @property
    def joined(self) -> bool: ...

    @property
    def founding(self) -> bytes: ...

    def remember_peer(self, node: NodeId, uuid: bytes) -> None:
        """Durably store the peer's UUID. This blocks on the disk."""

    def replace_peer(self, node: NodeId, uuid: bytes) -> None:
        """Durably overwrite the peer's UUID. This blocks on the disk."""

    def forget_peer(self, node: NodeId) -> None:
        """Durably remove the peer. This blocks on the disk."""

    def meet(self, node: NodeId, uuid: bytes, incarnation: int, life: bytes) -> None:
        """Durably store the incarnation and random ID (`life`) of the peer's latest run. This blocks on the disk."""

    def remember_features(self, node: NodeId, uuid: bytes, features: Collection[str]) -> None:
        """Durably store the peer's features. This blocks on the disk."""

    def activate(self) -> None:
        """Durably record that every member has confirmed this directory. This blocks on the disk."""


class Introductions:
    """Both ends of the handshake. It runs on the event loop and writes to disk on other threads."""

    def __init__(
        self,
        folder: DirectoryIdentity,
        *,
        incarnation: int,
        members: Mapping[NodeId, str],
        known_answers: Mapping[str, bytes] = MappingProxyType({}),
        life: bytes = b"",
        durability: str = "",
    ) -> None:
        """Set up the handshake for this node.

        Args:
            known_answers: The results of fixed test computations, by name. Two nodes must get the same result for every
                computation that both know. The names also tell peers which features this node supports.
            life: Random bytes that identify this process run.
            durability: This node's `--durability` setting, which is compared with its peers' settings.
        """
        self._folder = folder
        self._incarnation = incarnation
        self._life = life
        self._lives = folder.lives
        """The (incarnation, `life`) of each peer's latest known process run. It is written to disk in the background.
        """
        self._storing: set[asyncio.Task[None]] = set()
        self._members = dict(members)
        self._known_answers = dict(known_answers)
        self._known_to: dict[NodeId, frozenset[str]] = folder.features
        """For each peer, the features that both it and this node support, as of the last handshake. They are stored on
        disk.
        """
        self.in_use: Callable[[], Collection[str]] = tuple
        """Returns the features that a node needs in order to apply the entries in the logs."""
        self.why_too_old: Callable[[Collection[str]], str] = lambda _: ""
        """Returns why a node with these features cannot run with this one and what to do, or an empty string."""
        self._durability = durability
        self._saving = asyncio.Lock()
        self.peer_port = 0
        """The port on which this node receives frames (batches of messages). Every peer is told this port."""
        self.peer_ports: dict[NodeId, int] = {}
        """The port on which each peer receives frames."""
        self.addresses: dict[NodeId, str] = {}
        """The address that each peer reports for itself."""
        self.on_address: Callable[[NodeId, str], None] = lambda *_: None
        """Called with a peer and the address that it reported."""
        self.life_of_connected: Callable[[NodeId], Awaitable[bytes | None]] = _is_gone
        """Asks the process to which this node has a connection for its `life`. The result is empty if there is no such
        process, and None if it stays silent.
        """
        self.confirmed: set[NodeId] = set()
        """The members that have stored this directory's UUID."""
        self.refusals: dict[NodeId, str] = {}
        """For each member, the reason why the handshake was rejected, by either side. A successful handshake removes
        the entry.
        """
        self.differing: dict[NodeId, str] = {}
        """The durability setting of each peer whose setting differs from this node's."""
        self.objections: dict[NodeId, Objection] = {}
        """The kind of some of the `refusals`. OUTDATED is never removed."""
        self.attempted: set[NodeId] = set()
        """The members with which a handshake has succeeded or failed since the process started."""
        self.disputes: set[str] = set()
        """The addresses of the nodes that have rejected this node, or that it has rejected. The reader removes them."""
        self.changed = asyncio.Event()

    def missing(self) -> list[NodeId]:
        """Return the members that have not confirmed this node since the process started."""
        return sorted(set(self._members) - {self._folder.node} - self.confirmed)

    async def introduced(self) -> None:
        """Wait until every member has confirmed this node's data directory, now or before a restart.

        Only then may the node vote and acknowledge entries. Raises `IntroductionRefused` if a member rejects this node.
        """
        while not self._folder.activated:
            if self.refusals:
                raise IntroductionRefused(self.reasons())
            if not self.missing():
                async with self._saving:
                    await asyncio.to_thread(self._folder.activate)
                return
            self.changed.clear()
            await self.changed.wait()

    def reasons(self) -> str:
        """Return the current `refusals` as one line."""
        return "; ".join(text for _, text in sorted(self.refusals.items()))

    def features_of(self, node: NodeId) -> frozenset[str] | None:
        """Return the features that the node reported in its latest handshake, or None if there was none."""
        return self._known_to.get(node)

    @property
    def uuid(self) -> bytes:
        """The UUID of this node's data directory."""
        return self._folder.uuid

    def known(self, node: NodeId) -> bytes | None:
        return self._folder.peers.get(node)

    def refusal_of_sender(self, sender: Origin) -> str:
        """Return the reason to reject this sender's frames, or an empty string (I2 node-identity)."""
        if sender.cluster != self._folder.cluster:
            return f"cluster: {sender.cluster.hex()}, expected {self._folder.cluster.hex()}"
        if sender.node == self._folder.node:
            return f"from_node: {sender.node}, which is this node"
        known = self.known(sender.node)
        if known is None:
            return f"from_node: {sender.node}, which has not introduced itself"
        if known != sender.node_uuid:
            return self.another_folder(sender.node, known=known, shown=sender.node_uuid)
        met = self.met(sender.node)
        if sender.incarnation < met:
            return self.outdated_folder(sender.node, met=met, shown=sender.incarnation)
        return ""

    def another_folder(self, node: NodeId, *, known: bytes, shown: bytes) -> str:
        """Return the rejection for a peer with a different data directory, including the command that fixes it."""
        address, here = self._members.get(node, "host:port"), self._members.get(self._folder.node, "host:port")
        return (
            f"node {node} has data directory {shown.hex()}, but is registered with {known.hex()}: it was wiped or "
            f"replaced; unless healing rebuilds it, replace the node: paramserver node replace {node} "
            f"{node}={address} --servers {here} (if most disks are lost, keep the others: paramserver backup rescue)"
        )

    def met(self, node: NodeId) -> int:
        """Return the highest known incarnation of that node."""
        return self._lives.get(node, (0, b""))[0]

    def outdated_folder(self, node: NodeId, *, met: int, shown: int) -> str:
        """Return the rejection for a peer with an outdated data directory."""
        now = "only" if shown < met else "a different process with" if shown == met else "another history up to"
        return (
            f"node {node} was last seen with incarnation {met}, but now reports {now} incarnation {shown}: its data "
            f"directory is an older copy or lost the end of its log, so acknowledged entries are missing; "
            f"{self._how_to_replace(node)}"
        )

    def _how_to_replace(self, node: NodeId) -> str:
        address, here = self._members.get(node, "host:port"), self._members.get(self._folder.node, "host:port")
        return (
            "restore the current directory, or move this one aside and restart the server; with --node, healing then "
            f"rebuilds it, or run: paramserver node replace {node} {node}={address} --servers {here}"
        )

    def _contradiction(self, node: NodeId, run: pb.IntroduceRequest | pb.IntroduceResponse) -> str:
        """Return a rejection if the peer's history lacks the run on record. An older release reports no history."""
        if (met := self._lives.get(node)) is None:
            return ""
        incarnation, life = met
        known = run.life if run.incarnation == incarnation else run.runs.get(incarnation, life)
        is_missing = run.incarnation < incarnation or known != life
        return self.outdated_folder(node, met=incarnation, shown=run.incarnation) if is_missing else ""

    def _meet(self, node: NodeId, run: pb.IntroduceRequest | pb.IntroduceResponse) -> str:
        """Record a peer's latest process run.

        Return a rejection if that run conflicts with the one on record, or else an empty string. The record is written
        to disk in the background, because the disk may have stalled.
        """
        if not (refusal := self._contradiction(node, run)) and self._lives.get(node) != (run.incarnation, run.life):
            self._lives[node] = (run.incarnation, run.life)
            what = f"incarnation {run.incarnation} of node {node}"
            self._store_later(what, lambda: self._folder.meet(node, run.node_uuid, run.incarnation, run.life))
        return refusal

    async def _is_clone(self, request: pb.IntroduceRequest) -> bool | None:
        """Return whether the run on record still responds beside this new one, or None if that is unclear."""
        met = self._lives.get(request.node)
        if met is None or met[1] in (b"", request.life) or self._contradiction(request.node, request):
            return False
        life = await self.life_of_connected(request.node)
        return None if life is None else life == met[1]

    def _note_features(self, node: NodeId, uuid: bytes, answers: Mapping[str, bytes]) -> None:
        features = frozenset(self._known_answers).intersection(answers)
        if self._known_to.get(node) != features:
            self._known_to[node] = features
            what = f"the features of node {node}"
            self._store_later(what, lambda: self._folder.remember_features(node, uuid, features))

    def _store_later(self, what: str, write: Callable[[], None]) -> None:
        async def store() -> None:
            async with self._saving:
                try:
                    await asyncio.to_thread(write)
                except Exception as error:
                    _log.error("cannot store %s: %s", what, error)

        task = asyncio.create_task(store(), name=f"storing {what}")
        self._storing.add(task)
        task.add_done_callback(self._storing.discard)

    # --- membership changes -----------------------------------------------------------------------------------------

    async def admit(self, node: NodeId, address: str, uuid: bytes) -> None:
        """Durably record that the node belongs to the cluster, with only this data directory."""
        another = self.known(node) != uuid
        async with self._saving:
            await asyncio.to_thread(self._folder.replace_peer, node, uuid)
        if another:
            self._lives.pop(node, None)
            self._known_to.pop(node, None)
            self.addresses.pop(node, None)
            self.confirmed.discard(node)
        self._members[node] = address
        self._forget_refusal(node)

    async def dismiss(self, node: NodeId) -> None:
        self._members.pop(node, None)
        self.confirmed.discard(node)
        self._forget_refusal(node)
        self.differing.pop(node, None)
        self._known_to.pop(node, None)
        async with self._saving:
            await asyncio.to_thread(self._folder.forget_peer, node)
        self._lives.pop(node, None)

    def _forget_refusal(self, node: NodeId) -> None:
        if self.objections.get(node) is not Objection.OUTDATED:
            self.refusals.pop(node, None)
            self.objections.pop(node, None)

    def _dispute(self, address: str) -> None:
        if _is_address(address) and len(self.disputes) < DISPUTES_MAX:
            self.disputes.add(address)

    # --- introductions of peers -------------------------------------------------------------------------------------

    async def handle_request(self, request: pb.IntroduceRequest) -> pb.IntroduceResponse:
        """Respond to a peer's introduction. The peer is accepted only after its UUID is stored durably."""
        self._note_predecessor(request)
        refusal, incompatible = self._refusal(request), ""
        if not refusal:
            refusal = incompatible = self._compare_arithmetic(request.node, request.known_answers)
        if not refusal and self._folder.joined and not self._folder.activated and not request.activated:
            # A confirmation would let the other empty servers found a second cluster.
            refusal = f"node {self._folder.node} waits to be admitted to an existing cluster, so no new one is founded"
            return pb.IntroduceResponse(refusal=refusal, waits=True)
        if not refusal:
            refusal = await self._remember(request.node, request.node_uuid)
        other = self.known(request.node) not in (None, request.node_uuid) if refusal else False
        outdated = ""
        if not refusal:
            if (is_clone := await self._is_clone(request)) is None:
                refusal = f"node {self._folder.node} is still connected to an earlier process of node {request.node}"
                return pb.IntroduceResponse(refusal=refusal, waits=True)
            refusal = outdated = self._clone(request.node) if is_clone else self._meet(request.node, request)
        if not refusal:
            self._note_features(request.node, request.node_uuid, request.known_answers)
            self._compare_durability(request.node, request.durability)
            self._note_address(request.node, request.address)
        elif request.cluster == self._folder.cluster:
            self._dispute(request.address)
        return pb.IntroduceResponse(
            accepted=not refusal,
            refusal=refusal,
            node_uuid=self._folder.uuid,
            incarnation=self._incarnation,
            holds_uuid=not refusal,
            other_folder=other,
            life=self._life,
            outdated=bool(outdated),
            peer_port=self.peer_port,
            durability=self._durability,
            address=self._members.get(self._folder.node, ""),
            known_answers=self._known_answers,
            incompatible=bool(incompatible),
            runs=self._folder.runs,
        )

    def _clone(self, node: NodeId) -> str:
        return (
            f"node {node} is already running at {self.addresses.get(node, self._members.get(node))}, so this data "
            "directory is an older copy of that server's; start this server with an empty directory"
        )

    def _note_predecessor(self, request: pb.IntroduceRequest) -> None:
        """Let a new directory learn that it replaces another one, even from a node that is not among its members."""
        folder = self._folder
        is_for_this_node = (request.cluster, request.to_node) == (folder.cluster, folder.node)
        is_new = not folder.activated and not folder.joined
        if is_new and is_for_this_node and request.activated and request.to_uuid not in (b"", folder.uuid):
            self.objections[request.node] = Objection.OTHER_DIRECTORY
            known = request.to_uuid[:UUID_BYTES]
            self.refusals[request.node] = self.another_folder(folder.node, known=known, shown=folder.uuid)
            self.changed.set()

    def _refusal(self, request: pb.IntroduceRequest) -> str:
        folder = self._folder
        protocol = next((name for name, version in PROTOCOLS.items() if version == request.protocol), None)
        if protocol is None:
            expected = PROTOCOLS[folder.protocol]
            return f"protocol: {request.protocol}, expected {expected}; run the same version everywhere"
        if protocol != folder.protocol:
            return (
                f"protocol: node {request.node} runs {protocol}, but node {folder.node} runs {folder.protocol}; start "
                "every node with the same --protocol, on a version that has this flag"
            )
        if request.cluster != folder.cluster:
            return (
                f"cluster: {request.cluster[:16].hex()}, expected {folder.cluster.hex()}; give every node the same "
                "member list, token and number of groups (--groups)"
            )
        if request.to_node != folder.node:
            return (
                f"to_node: {request.to_node}, but this address belongs to node {folder.node}; check the addresses of "
                "the members"
            )
        if request.founding and folder.founding and request.founding != folder.founding:
            return (
                f"founding: node {request.node} belongs to cluster {request.founding[:6].hex()} and node {folder.node} "
                f"to cluster {folder.founding[:6].hex()}: the cluster was recreated, and one of the two directories is "
                "from the old cluster"
            )
        if request.node == folder.node or request.node not in self._members:
            others = sorted(set(self._members) - {folder.node})
            return (
                f"node: {request.node}, expected another member: {others}; that node was removed or replaced, or never "
                "added; start it with a new data directory and --join, and then admit it (paramserver node add). "
                "If that node was added a moment ago, do nothing: this member will learn of it shortly"
            )
        if len(request.node_uuid) != UUID_BYTES or request.incarnation >= NUMBER_MAX:
            return f"node_uuid, incarnation: expected {UUID_BYTES} bytes and less than {NUMBER_MAX}"
        if len(request.life) > LIFE_BYTES_MAX:
            return f"life: {len(request.life)} bytes, expected at most {LIFE_BYTES_MAX}"
        return ""

    def _compare_arithmetic(self, node: NodeId, answers: Mapping[str, bytes]) -> str:
        """Return a rejection if the peer's arithmetic is not bit-identical to this node's.

        Any difference would make the replicas diverge. A known answer is compared only if both nodes have it. The peer
        is also rejected if its release is too old, or if it lacks a feature that is in use.
        """
        if problem := self.why_too_old(answers):
            return f"version: node {node} {problem}"
        for name, expected in self._known_answers.items():
            if answers.get(name, expected) != expected:
                return (
                    f"known_answers: the arithmetic of node {node} is not bit-identical to node {self._folder.node}'s "
                    f"({name}: {answers[name][:16].hex()}, expected {expected[:16].hex()}); run the same numpy on the "
                    "same kind of machine"
                )
        if lacking := sorted(set(self.in_use()).difference(answers)):
            return (
                f"known_answers: node {node} does not support {lacking[0]}, which models in this cluster use; start it "
                f"with the version of node {self._folder.node}"
            )
        return ""

    def _note_address(self, node: NodeId, address: str) -> None:
        if _is_address(address):
            self.addresses[node] = address
            self.on_address(node, address)

    def _compare_durability(self, node: NodeId, durability: str) -> None:
        """Warn if a peer has a different durability setting.

        The peer is not rejected, because an operator changes the setting on one node at a time.
        """
        if durability in ("", self._durability) or not self._durability:
            self.differing.pop(node, None)
            return
        shown = durability[:DURABILITY_MAX]
        if self.differing.get(node) != shown:
            self.differing[node] = shown
            _log.warning("%s", self.other_durability(node))

    def other_durability(self, node: NodeId) -> str:
        return (
            f"node {node} runs with --durability {self.differing[node]}, node {self._folder.node} with "
            f"{self._durability}: an update is only as safe as the weakest majority that acknowledged it; use the same "
            "setting on all servers"
        )

    async def _remember(self, node: NodeId, uuid: bytes) -> str:
        """Store a peer's UUID. Return a rejection if it conflicts with a stored UUID, or else an empty string."""
        async with self._saving:
            known = self._folder.peers.get(node)
            if known is None:
                if uuid == self._folder.uuid:
                    return f"node_uuid: node {node} runs on a copy of this node's data directory"
                await asyncio.to_thread(self._folder.remember_peer, node, uuid)
            elif known != uuid:
                return self.another_folder(node, known=known, shown=uuid)
        return ""

    # --- this node's introduction -----------------------------------------------------------------------------------

    def request(self, to_node: NodeId) -> pb.IntroduceRequest:
        folder = self._folder
        return pb.IntroduceRequest(
            cluster=folder.cluster,
            node=folder.node,
            node_uuid=folder.uuid,
            incarnation=self._incarnation,
            to_node=to_node,
            protocol=PROTOCOLS[folder.protocol],
            activated=folder.activated,
            known_answers=self._known_answers,
            life=self._life,
            durability=self._durability,
            address=self._members.get(self._folder.node, ""),
            founding=folder.founding,
            to_uuid=self.known(to_node) or b"",
            runs=folder.runs,
        )

    def handle_silence(self, node: NodeId) -> None:
        """Record that a peer did not respond. An earlier rejection came from a process that may be gone."""
        self.attempted.add(node)
        if self._folder.activated:
            self._forget_refusal(node)

    async def handle_response(self, node: NodeId, response: pb.IntroduceResponse) -> str:
        """Handle a peer's response. Return the reason why the nodes cannot connect, or an empty string."""
        if response.waits:
            return response.refusal[:500]
        if not response.accepted or not response.holds_uuid:
            refusal = f"node {node} rejects this node: {response.refusal[:500] or 'no reason given'}"
        elif len(response.node_uuid) != UUID_BYTES:
            refusal = f"node {node} responded with a uuid of {len(response.node_uuid)} bytes, expected {UUID_BYTES}"
        elif len(response.life) > LIFE_BYTES_MAX or response.incarnation >= NUMBER_MAX:
            refusal = f"node {node} responded with an invalid life or incarnation"
        elif response.accepted and not 1 <= response.peer_port <= PORT_MAX:
            refusal = f"node {node} responded with peer_port {response.peer_port}, expected 1 to {PORT_MAX}"
        else:
            refusal = self._compare_arithmetic(node, response.known_answers)
            refusal = refusal or await self._remember(node, response.node_uuid)
            refusal = refusal or self._meet(node, response)
        self.attempted.add(node)
        self._forget_refusal(node)
        if refusal:
            self.refusals[node] = refusal
            self._dispute(self._members.get(node, ""))
            if objection := _objection(response):
                self.objections.setdefault(node, objection)
        else:
            self.peer_ports[node] = response.peer_port
            self._note_features(node, response.node_uuid, response.known_answers)
            self._compare_durability(node, response.durability)
            self._note_address(node, response.address)
            self.confirmed.add(node)
        self.changed.set()
        return refusal


def _objection(response: pb.IntroduceResponse) -> Objection | None:
    if response.outdated:
        return Objection.OUTDATED
    if response.incompatible:
        return Objection.INCOMPATIBLE
    return Objection.OTHER_DIRECTORY if response.other_folder else None


def _is_address(address: str) -> bool:
    host, _, port = address.rpartition(":")
    return bool(host) and port.isdecimal() and len(address.encode()) <= ADDRESS_BYTES_MAX

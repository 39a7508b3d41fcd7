"""Sends an operator's requests to the leader of the metadata group (group 0).

The requests list or change nodes, groups, replica moves and access tokens. `Admin` finds the leader. Each change to
nodes or replicas carries a session and a sequence number, so that a retried request takes effect only once. A permanent
error raises `RequestRejected`. All other errors are retried until the timeout. Results are returned as dataclasses, not
as protobuf messages.
"""

from __future__ import annotations

import copy
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import field
from hashlib import sha256
from typing import Any, Protocol

import grpc

from paramserver.admin.backup_folder import StoredRound, StoredToken
from paramserver.admin.status import ROLES, Answer, ask_cluster, cluster_of, open_channel, refusal_of, unreachable
from paramserver.common.errors import ERROR_METADATA_KEY, Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.net import hosts, resolver
from paramserver.net.identity import ClusterIdentity
from paramserver.net.one_cluster import addresses_of, identity_of, stated_name
from paramserver.server.catalogue.bootstrap import REPLICAS_MIN
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.block_runs import blocks_in, runs_of
from paramserver.wire.messages import build, read
from paramserver.wire.methods import Method

ATTEMPT_TIMEOUT_S = 5.0
LEARN_TIMEOUT_S = 5.0
"""How long a server may take to report its cluster. A new connection takes several round trips."""
PAUSE_S = 0.1
NODE_STATES = {
    pb.NODE_STATE_UNSPECIFIED: "active",
    pb.NODE_ACTIVE: "active",
    pb.NODE_NO_LEADERS: "no leaders",
    pb.NODE_DRAINING: "draining",
    pb.NODE_REMOVED: "removed",
}


class Clock(Protocol):
    """The part of the module `time` with which commands wait."""

    def monotonic(self) -> float: ...

    def sleep(self, seconds: float, /) -> None: ...


class AdminError(Exception):
    """A failed request, with a one-line cause and a one-line hint.

    AdminError
    ├── RequestRejected  a permanent error; nothing was changed, and `code` is the name of the gRPC status
    └── Unreachable      group 0's leader did not respond in time; the change may still have been made
    """

    def __init__(
        self, cause: str, hint: str = "", *, code: str = "", reason: str = "", field: str = "", condition: str = ""
    ) -> None:
        super().__init__(cause)
        self.cause = cause
        self.hint = hint
        self.code = code
        self.reason = reason
        self.field = field
        self.condition = condition


class RequestRejected(AdminError):
    pass


class Unreachable(AdminError):
    pass


@dataclass(frozen=True, slots=True)
class NodeView:
    node: int
    address: str
    node_uuid: str
    state: str
    up: bool
    replicas: int
    leads: int
    knows_directory: bool


@dataclass(frozen=True, slots=True)
class MemberView:
    replica: int
    node: int
    role: str
    match_index: int
    zone: str = ""
    """Empty if the node has no zone or does not respond."""


@dataclass(frozen=True, slots=True)
class GroupView:
    group: int
    leader_node: int
    term: int
    members: tuple[MemberView, ...]

    def nodes(self) -> tuple[int, ...]:
        return tuple(member.node for member in self.members)


@dataclass(frozen=True, slots=True)
class MoveView:
    move: int
    group: int
    replica: int
    from_node: int
    to_node: int
    stage: str
    cancelled: bool
    why: str
    trouble: str

    @property
    def is_waiting(self) -> bool:
        """Whether this is a replica of a draining node that has no target yet. `move` and `to_node` are then 0."""
        return not self.move


@dataclass(frozen=True, slots=True)
class LeftoverView:
    """A replica that is no longer a member of its group, and has not been deleted yet."""

    group: int
    replica: int
    node: int
    trouble: str


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The cluster as group 0's leader sees it now."""

    directory: int
    nodes: tuple[NodeView, ...]
    groups: tuple[GroupView, ...]
    moves: tuple[MoveView, ...]
    leftovers: tuple[LeftoverView, ...]
    founding: str = ""
    """The cluster's random id in hexadecimal, or empty if it has none yet."""
    replicas: int = REPLICAS_MIN
    """The cluster's setting for the number of replicas per group."""

    @property
    def follows_replicas(self) -> bool:
        """Whether every group has as many voters as the setting asks for, and no other member."""
        roles = [[member.role for member in group.members] for group in self.groups]
        return not self.moves and all(some == ["voter"] * self.replicas for some in roles)

    def node(self, number: int) -> NodeView | None:
        return next((node for node in self.nodes if node.node == number), None)

    def group(self, number: int) -> GroupView | None:
        return next((group for group in self.groups if group.group == number), None)


@dataclass(frozen=True, slots=True)
class PlannedChange:
    """A change as group 0's leader planned it.

    `steps` and `arithmetic` are lines of text for the operator. `steps` describes the actions, and `arithmetic`
    describes the quorums of the affected groups. `moves` holds the ids of the replica moves that were started.
    """

    steps: tuple[str, ...]
    arithmetic: tuple[str, ...]
    moves: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class RebalanceRound:
    """The result of one request during a rebalance. `ReshapeResponse` in paramserver.proto explains the fields."""

    planned: PlannedChange
    settled: bool = False
    moves_left: int = 0
    waiting: str = ""
    outcome: tuple[str, ...] = ()


TOKEN_ROLES = ("reader", "worker", "admin")
"""Each role includes the permissions of the roles before it."""


@dataclass(frozen=True, slots=True)
class TokenView:
    """An access token without its secret.

    `token` is its id. `models` is a pattern of model names, or empty for all models. `ends_s` is the Unix time at which
    the token expires, or 0 if it never does.
    """

    token: str
    role: str
    models: str
    ends_s: int


@dataclass(frozen=True, slots=True)
class TokenList:
    """The cluster's tokens. `behind` lists the nodes that have not confirmed the latest change."""

    tokens: tuple[TokenView, ...]
    behind: tuple[int, ...]


@dataclass(slots=True)
class Admin:
    """A client for administrative requests. Make only one change at a time.

    `servers` lists some of the cluster's addresses. One of them must respond.
    """

    servers: Sequence[str]
    timeout_s: float = 30.0
    clock: Clock = time
    cluster_name: str = field(default_factory=stated_name)
    _cluster: ClusterIdentity | None = None
    """The cluster's identity, which is sent with each call once a server has reported it."""
    _others: Sequence[str] = ()
    """The addresses of all nodes of the cluster."""
    _leader: str = ""
    _session: int = 0
    _sequence: int = 0
    _client: bytes = field(default_factory=lambda: secrets.token_bytes(16))
    _secret: bytes = field(default_factory=lambda: secrets.token_bytes(32))

    def members(self) -> ClusterView:
        view = _view(self._ask(Method.MEMBERS, pb.MembersRequest()))
        assert self._cluster is not None
        # Each request carries the cluster's identity, which includes the ids of its data directories. Refresh it,
        # because a node may be replaced while a command is waiting.
        folders = {bytes.fromhex(one.node_uuid) for one in view.nodes if one.node_uuid and one.state != "removed"}
        self._cluster = ClusterIdentity(self._cluster.cluster, frozenset(folders), bytes.fromhex(view.founding))
        self._others = [one.address for one in view.nodes if one.state != "removed"]
        return view

    def statuses(self, servers: Sequence[str], model: int) -> Sequence[Answer]:
        """Return the status of every node, with the model's blocks."""
        return ask_cluster(servers, blocks=True, model=model)

    def hosts(self) -> list[str]:
        """Return `servers`, with each DNS name that has several hosts replaced by these."""
        return hosts.expanded(self.servers)

    def for_servers(self, servers: Sequence[str], timeout_s: float) -> Admin:
        """Return a client that finds its cluster again, at these servers. Use it only to look at the cluster."""
        other = copy.copy(self)
        other.servers, other.timeout_s, other._cluster, other._leader = servers, timeout_s, None, ""
        return other

    @property
    def cluster(self) -> bytes:
        """The id of the cluster that receives this client's requests. It is empty until a server has reported it."""
        return b"" if self._cluster is None else self._cluster.cluster

    def describe(self) -> pb.ClusterDescription | None:
        """Return the description of the servers' cluster, or None if no server responds. Raises `Refusal`."""
        return cluster_of(self.servers, timeout_s=min(self.timeout_s / 2, LEARN_TIMEOUT_S), name=self.cluster_name)

    def init(self, address: str, request: pb.InitRequest) -> pb.InitResponse:
        """Call `Init` on one server. Raises `Refusal`, whose message names the server."""
        if hosts.is_overdue(address):
            raise Refusal(Reason.NOT_READY, hosts.dns_problem(address), hint=resolver.HINT)
        try:
            response: pb.InitResponse = self._call(address, Method.INIT, request, ATTEMPT_TIMEOUT_S)
        except Refusal as refusal:
            refusal.message = f"{address}: {refusal.message}"
            refusal.hint = resolver.HINT if hosts.dns_problem(address) else refusal.hint
            raise
        return response

    def change(self, request: pb.ReshapeRequest, *, dry_run: bool = False) -> PlannedChange:
        """Send the change in `request`. This method fills in the session, the sequence number and `dry_run`."""
        return self._reshape(request, dry_run).planned

    def set_replicas(self, replicas: int) -> PlannedChange:
        """Record the number of replicas per group. The groups then grow or shrink in the background."""
        return self.change(pb.ReshapeRequest(set_replicas=pb.SetReplicas(replicas=replicas)))

    def rebalance(self, wanted: pb.Rebalance, *, dry_run: bool = False) -> RebalanceRound:
        """Start the next batch of replica moves. Repeat the call until the result is `settled`."""
        return self._reshape(pb.ReshapeRequest(rebalance=wanted), dry_run)

    def _reshape(self, request: pb.ReshapeRequest, dry_run: bool) -> RebalanceRound:
        request.dry_run = dry_run
        if not dry_run:
            self._open_session()
            self._sequence += 1
            request.session, request.sequence, request.secret = self._session, self._sequence, self._secret
        try:
            answer = self._ask(Method.RESHAPE, request)
        except RequestRejected as error:
            if error.field != "kind" or not request.HasField("set_replicas"):
                raise
            cause = "the metadata group's leader runs an older version, which cannot set the number of replicas"
            raise RequestRejected(cause, "upgrade every server to 0.13.0", code="FAILED_PRECONDITION") from None
        return read(RebalanceRound, answer, planned=read(PlannedChange, answer))

    def create_token(self, role: str, models: str = "", life_s: int = 0) -> tuple[str, TokenList]:
        """Create a token, and return its full text and the new list of tokens.

        The servers store only a hash, so the text cannot be retrieved later. If `life_s` is 0, the token never expires.
        """
        token, secret = secrets.token_hex(4), secrets.token_urlsafe(32)
        made = pb.AccessToken(
            token=token, digest=sha256(secret.encode()).digest(), role=TOKEN_ROLES.index(role) + 1, models=models
        )
        answer = self._ask(Method.TOKENS, pb.TokensRequest(create=made, life_s=life_s))
        return f"pst_{token}_{secret}", _tokens(answer)

    def revoke_token(self, token: str) -> TokenList:
        return _tokens(self._ask(Method.TOKENS, pb.TokensRequest(revoke=pb.RevokeToken(token=token))))

    def tokens(self) -> TokenList:
        return _tokens(self._ask(Method.TOKENS, pb.TokensRequest()))

    def restore_tokens(
        self, tokens: Sequence[StoredToken], *, check_only: bool = False, then_open: bool = False
    ) -> tuple[int, ...]:
        """Restore tokens into a cluster that has no other tokens. Return the nodes that have not confirmed them.

        `then_open` opens a closed cluster in the same request, because a later one would need one of these tokens.
        """
        made = [build(pb.AccessToken, one, digest=bytes.fromhex(one.digest)) for one in tokens]
        return tuple(
            self._ask(Method.RESTORE, pb.RestoreRequest(tokens=made, check_only=check_only, open=then_open)).behind
        )

    def is_closed(self) -> bool:
        """Return whether workers wait for a restore."""
        return bool(self._ask(Method.RESTORE, pb.RestoreRequest(check_only=True)).closed)

    def open_cluster(self) -> None:
        self._ask(Method.RESTORE, pb.RestoreRequest(open=True))

    def restore_lock_token(self, floor: int) -> None:
        """Make all later fencing tokens (the numbers of lock grants) higher than `floor`."""
        self._ask(Method.RESTORE, pb.RestoreRequest(lock_token=floor))

    def restore_rounds(self, model: int, generation: int, rounds: Sequence[StoredRound]) -> None:
        """Restore a model's history of elastic training rounds. The model must not have run a round in this cluster."""
        history = pb.RestoreHistory(model=model, generation=generation)
        had: dict[int, set[int]] = {}
        """For each round, the blocks of weights that its earlier items in `rounds` updated.

        A round's list of workers can be replaced after some blocks have been updated. That round then appears in
        `rounds` more than once.
        """
        for one in rounds:
            before = had.setdefault(one.round, set())
            members = [
                pb.RosterMember(rank=member.member, weight=member.weight, size_bytes=member.size_bytes)
                for member in one.members
            ]
            runs = [pb.Blocks(first=first, count=count) for first, count in runs_of(before)]
            history.rounds.add(round=one.round, view=one.view, members=members, late=one.late, before=runs)
            before |= blocks_in(one.blocks or ())
        self._ask(Method.RESTORE, pb.RestoreRequest(history=history))

    def restore_epochs(self, model: int, generation: int, epochs: Sequence[int]) -> None:
        """Restore the epochs of published weights. A rollback to an earlier version raises the epoch.

        `epochs` has one entry per version, oldest first.
        """
        history = pb.RestoreHistory(model=model, generation=generation, epochs=epochs)
        self._ask(Method.RESTORE, pb.RestoreRequest(history=history))

    def _open_session(self) -> None:
        if not self._session:
            request = pb.OpenSessionRequest(
                client=self._client, secret_digest=sha256(self._secret).digest(), name="paramserver command line"
            )
            self._session = self._ask(Method.OPEN_SESSION, request).session

    def _ask(self, method: Method, request: Any) -> Any:
        """Send a request to group 0's leader, and retry until the timeout. A retried request takes effect only once."""
        deadline = self.clock.monotonic() + self.timeout_s
        self._cluster = self._cluster or self._identity()
        waiting = list(dict.fromkeys(filter(None, [self._leader, *self.hosts()])))
        said: dict[str, str] = {}
        turn = 0
        while True:
            address = waiting[turn % len(waiting)]
            left_s = deadline - self.clock.monotonic()
            if left_s <= 0:
                raise self._unreachable(said)
            attempt_s = min(left_s, ATTEMPT_TIMEOUT_S)
            try:
                if self._cluster is None:  # Every request must name the cluster that it is meant for.
                    described = self._call(address, Method.DESCRIBE_CLUSTER, pb.DescribeClusterRequest(), attempt_s)
                    self._cluster = self._identity()
                    if self._cluster is None and self.cluster_name in ("", described.name):
                        self._cluster = identity_of(described)
                    continue
                answer = self._call(address, method, request, attempt_s)
            except Refusal as refusal:
                # A WRONG_CLUSTER error has two possible causes. If `field` is set, the server that received the call
                # belongs to another cluster, so try the next server. If `field` is empty, the error is about a server
                # named in the request, such as a node to add.
                if refusal.reason is Reason.WRONG_CLUSTER and refusal.field and len(waiting) > 1:
                    said[address] = refusal.message
                    waiting.remove(address)
                    turn = 0
                    continue
                if not refusal.retryable and refusal.code not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED"):
                    raise RequestRejected(
                        refusal.message,
                        refusal.hint,
                        code=refusal.code,
                        reason=refusal.reason,
                        field=refusal.field,
                        condition=refusal.condition,
                    ) from None
                said[address] = refusal.message
                leader = refusal.leader_address
                if refusal.reason is Reason.NOT_LEADER and leader and leader != address:
                    waiting = [leader, *(one for one in waiting if one != leader)]
                    turn = 0
                    if said.get(leader):
                        self.clock.sleep(min(PAUSE_S, left_s))
                    continue
                # A node whose replicas were all moved away (drained) may not know the leader, so also try the other
                # nodes.
                if refusal.reason is Reason.NOT_LEADER:
                    waiting += [one for one in self._others if one not in waiting and one not in said]
                turn += 1
                if turn % len(waiting) == 0:
                    self.clock.sleep(min(PAUSE_S, left_s))
                continue
            self._leader = address
            return answer

    def _unreachable(self, said: Mapping[str, str]) -> Unreachable:
        """Return the error for a timeout. `said` has the last problem of each server that was asked."""
        problems = [hosts.dns_problem(server) for server in self.servers]
        if self._cluster is None and all(problems):
            return Unreachable(f"no server could be asked: {'; '.join(dict.fromkeys(problems))}", resolver.HINT)
        delays = dict.fromkeys(filter(None, map(hosts.dns_delay, self.servers)))
        reasons = "; ".join([*delays, *(f"{server}: {cause}" for server, cause in said.items())])
        hint = "group 0 needs a majority of its nodes; run paramserver status and start the nodes that are down"
        return Unreachable(
            f"the leader of the metadata group (group 0) did not respond within {self.timeout_s:g} s ({reasons})",
            resolver.HINT if delays and not said else hint,
        )

    def _identity(self) -> ClusterIdentity | None:
        """Return the identity of the servers' cluster, or None if no server responds.

        Raises `RequestRejected` if the servers belong to different clusters.
        """
        try:
            found = self.describe()
        except Refusal as refusal:
            raise RequestRejected(refusal.message, refusal.hint, code=refusal.code) from None
        if found is None:
            return None
        self._others = sorted(addresses_of(found))
        return identity_of(found)

    def _call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        with open_channel(address) as channel:
            call: Any = channel.unary_unary(method.path, method.request.SerializeToString, method.response.FromString)
            metadata = () if self._cluster is None else self._cluster.metadata()
            try:
                return call(request, timeout=timeout_s, metadata=metadata)
            except grpc.RpcError as error:
                raise _refusal(error, address) from None


def _refusal(error: grpc.RpcError, address: str) -> Refusal:
    if not isinstance(error, grpc.Call):
        return Refusal(Reason.NOT_READY, str(error))
    found = refusal_of(error)
    told = any(key == ERROR_METADATA_KEY for key, _ in error.trailing_metadata() or ())
    return found if told else Refusal.from_detail(error.code().name, unreachable(error, address).cause, None)


def _tokens(message: pb.TokensResponse) -> TokenList:
    found = [read(TokenView, one, role=TOKEN_ROLES[one.role - 1]) for one in message.tokens]
    return TokenList(tuple(found), tuple(message.behind))


def _view(message: pb.MembersDescription) -> ClusterView:
    groups = tuple(read(GroupView, group, members=tuple(map(_member, group.members))) for group in message.groups)
    up, behind = set(message.up), set(message.behind)
    nodes = tuple(
        NodeView(
            node=node.node,
            address=node.address,
            node_uuid=node.node_uuid.hex(),
            state=NODE_STATES.get(node.state, "unknown"),
            up=node.node in up,
            replicas=sum(group.nodes().count(node.node) for group in groups),
            leads=sum(group.leader_node == node.node for group in groups),
            knows_directory=node.node not in behind,
        )
        for node in message.nodes
    )
    return read(
        ClusterView,
        message,
        nodes=nodes,
        groups=groups,
        founding=message.founding.hex(),
        replicas=message.replicas or REPLICAS_MIN,
    )


def _member(message: pb.GroupMember) -> MemberView:
    return read(MemberView, message, role=ROLES.get(message.role, "unknown"))

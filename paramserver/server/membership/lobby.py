"""Gets a number for a server that was started with `--join-cluster` and has an empty data directory.

The server asks the listed addresses until a cluster assigns it one. It never founds a cluster on its own. For
`paramserver cluster init`, one waiting server receives the founders' addresses, and asks each for its directory's id.
These ids define the cluster, so a majority of the founders can start it. The others get their numbers by asking, like
any later server.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

import grpc

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.storage.identity import UUID_BYTES, ClusterListing, NodeIdentity, read_identity
from paramserver.consensus.storage.interface import FileSystem
from paramserver.server import directory
from paramserver.server.calls.handlers import Context, MethodHandlers, abort
from paramserver.server.catalogue import bootstrap
from paramserver.server.config import NodeConfig, split_address
from paramserver.server.membership import states
from paramserver.server.membership.application import Application, Surroundings
from paramserver.server.membership.states import Action, Findings, State
from paramserver.server.observe.counters import Counters
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.server.rpc.joining import call_back
from paramserver.server.start_errors import CannotStart
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method

log = logging.getLogger("paramserver")

ASK_AGAIN_S = 0.5
REMIND_S = 10.0
WAITING = "it waits to join a cluster; if there is none yet, run paramserver cluster init"


def stored_state(config: NodeConfig, filesystem: FileSystem) -> State:
    """Return the state of a server with `--join-cluster`, without opening its log. Raises `StorageError`."""
    has_log = filesystem.exists(f"{config.data_dir}/wal")
    if not filesystem.exists(f"{config.data_dir}/identity"):
        return State.OUTDATED if has_log else State.UNNUMBERED  # Opening the directory reports the missing identity.
    identity = read_identity(filesystem, config.data_dir)
    outdated, joined = bool(identity.get("outdated")), bool(identity.get("joined"))
    state = states.stored_state(outdated=outdated, activated=identity["activated"], joined=joined)
    return State.UNNUMBERED if state is State.WAITING and not has_log else state  # It has been set aside.


def needs_number(config: NodeConfig, filesystem: FileSystem) -> bool:
    return states.decide(stored_state(config, filesystem), Findings()) is Action.APPLY


def numbered(config: NodeConfig, filesystem: FileSystem) -> NodeConfig:
    """Return the configuration with the number, the founders and the groups that the data directory has stored."""
    identity = read_identity(filesystem, config.data_dir)
    if not identity.get("terms"):
        raise CannotStart(f"data directory {config.data_dir!r} is from an early release; start it once with --members")
    terms, node, address = bootstrap.read_terms(identity["terms"]), identity["node"], config.address
    members = {one: address if one == node else identity["addresses"][str(one)] for one in terms.founders}
    join = "" if node in members else address
    return replace(config, node=node, members=members, join=join, groups=terms.groups, grow_to=0)


class Lobby:
    """Serves `handlers()` while `run` waits. The caller holds the data directory's lock.

    `features` lists this server's features. `now_s` returns the Unix time.
    """

    def __init__(
        self,
        config: NodeConfig,
        filesystem: FileSystem,
        unary: UnaryClient,
        surroundings: Surroundings,
        *,
        features: Collection[str],
        now_s: Callable[[], float],
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._config = config
        self._filesystem = filesystem
        self._uuid = random_bytes(UUID_BYTES)
        self._application = Application(config, self._uuid, unary, surroundings)
        self._unary = unary
        self._features = frozenset(features)
        self._now_s = now_s
        self._assigning = asyncio.Lock()
        self._cluster = b""
        """The derived id of the cluster that this server belongs to, once it has a number."""
        self._assigned = asyncio.Event()

    async def run(self) -> None:
        """Return once the data directory has an identity. Raises `CannotStart` or `StorageError`."""
        loop, remind_s = asyncio.get_running_loop(), 0.0
        while not self._assigned.is_set():
            if (assignment := await self._application.submit()) is not None:
                await self._accept(assignment)
            elif loop.time() >= remind_s:
                remind_s = loop.time() + REMIND_S
                log.warning(
                    "waiting to join a cluster as %s; if there is none yet, run paramserver cluster init (%s)",
                    self._config.address,
                    self._application.obstacles,
                )
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ASK_AGAIN_S):
                    await self._assigned.wait()

    async def _accept(self, assignment: pb.JoinResponse) -> bool:
        """Store the first assignment, and return False for any later one."""
        async with self._assigning:
            if is_first := not self._cluster:
                await asyncio.to_thread(self._store, assignment)
                self._cluster = assignment.cluster
                self._assigned.set()
                log.info("this server is node %d of cluster %s", assignment.node, assignment.cluster.hex())
        return is_first

    def _store(self, assignment: pb.JoinResponse) -> None:
        config = self._config
        peers = {node: uuid for node, uuid in assignment.founders.items() if node != assignment.node}
        NodeIdentity(
            self._filesystem,
            config.data_dir,
            cluster=assignment.cluster,
            node=assignment.node,
            uuid=self._uuid,
            peers=peers,
            activated=False,
            # A founder that is lost before its first handshake must not hold back the feature that replaces it.
            features=dict.fromkeys(peers, self._features),
            founding=assignment.founding.id,
            founded_ms=assignment.founding.time_ms,
            name=config.cluster_name or assignment.name,
            joined=not assignment.founder,
            listed=ClusterListing(assignment.terms, {**assignment.members, assignment.node: config.address}),
            protocol=config.protocol,
        ).save()
        if assignment.HasField("directory"):  # The founders may all be gone.
            directory.save(self._filesystem, config.data_dir, assignment.directory)

    # --- calls

    def handlers(self) -> tuple[grpc.GenericRpcHandler, ...]:
        return MethodHandlers(Counters()).service(
            {Method.INIT: self._init, Method.CONSULT: self._consulted}
        ), _Waiting()

    async def _consulted(self, _request: pb.ConsultRequest, _context: Context) -> pb.ConsultResponse:
        return pb.ConsultResponse(node_uuid=self._uuid)

    async def _init(self, request: pb.InitRequest, _context: Context) -> pb.InitResponse:
        config = self._config
        if request.members and not await self._accept(await self._as_first_founder(list(request.members))):
            raise Refusal(Reason.NOT_READY, "another paramserver cluster init is in progress")
        return pb.InitResponse(
            cluster=self._cluster,
            address=config.address,
            token_digest=bootstrap.token_digest(config.token),
            protocol=config.protocol,
            name=config.cluster_name,
        )

    async def _as_first_founder(self, addresses: list[str]) -> pb.JoinResponse:
        config, members = self._config, dict(enumerate(addresses, start=1))
        are_valid = len(set(addresses)) == len(addresses) <= bootstrap.NODES_MAX and all(map(split_address, addresses))
        if not are_valid or addresses[0] != config.address:
            raise invalid(
                "members", f"up to {bootstrap.NODES_MAX} different addresses, {config.address} first", addresses
            )
        others = await asyncio.gather(*(call_back(self._unary, address) for address in addresses[1:]))
        founders = dict(enumerate([self._uuid, *(one.node_uuid for one in others)], start=1))
        if any(one.cluster for one in others) or len(set(founders.values())) < len(founders):
            raise Refusal(
                Reason.NOT_READY, f"the addresses {', '.join(addresses)} do not lead to as many waiting servers"
            )
        groups = config.groups or (bootstrap.groups_for(len(members), config.grow_to) if config.grow_to else 0)
        return pb.JoinResponse(
            node=1,
            founder=True,
            cluster=bootstrap.cluster_id(members, config.token, groups),
            terms=bootstrap.terms(members, config.token, groups),
            members=members,
            founders=founders,
            founding=pb.Founding(id=bootstrap.founding_id(founders), time_ms=round(self._now_s() * 1000)),
        )


class _Waiting(grpc.GenericRpcHandler):
    """Rejects every other call with a temporary error, because a caller may know a former server at this address."""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        return grpc.stream_stream_rpc_method_handler(self._reject)

    async def _reject(self, _requests: Any, context: Context) -> None:
        await abort(context, Refusal(Reason.NOT_READY, WAITING))

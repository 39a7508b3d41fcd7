"""Handles an operator's requests to change nodes and replicas, on the leader of the metadata group (group 0).

Each request starts with a survey, which queries the status of all nodes. The actions follow from it, and a dry run
stops there. Otherwise, they are committed as one command in the caller's session. Sessions deduplicate commands, so a
retry starts nothing twice. Any leadership transfers run after that commit.

The replica moves continue in the background (`replica_moves.py`), whether or not the caller waits.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import TypeAlias

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, Home, NodeId
from paramserver.server import features
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.models import table_groups
from paramserver.server.catalogue.models.footprint import Footprints
from paramserver.server.catalogue.placement import draining, planning, rebalancing, replacing, replica_count
from paramserver.server.catalogue.placement.observations import NodeClient, Survey, UnregisteredNode
from paramserver.server.catalogue.placement.planning import Actions, LeaderTransfer, Regroup
from paramserver.server.catalogue.placement.rebalancing import Rebalance
from paramserver.server.catalogue.placement.records import FIRST_REPLICA, Leftover, Placement, Reshape
from paramserver.server.catalogue.placement.replica_count import SetReplicas
from paramserver.server.catalogue.placement.replica_moves import Mover
from paramserver.server.catalogue.sessions import CommandResult
from paramserver.server.catalogue.state import ModelRecord, NodeRecord, NodeState

log = logging.getLogger(__name__)

DELETE_TIMEOUT_S = 2.0
"""The timeout for deleting a replica, so that a dead node does not use up the caller's deadline."""


@dataclass(frozen=True, slots=True)
class AddNode:
    node: NodeId
    address: str


@dataclass(frozen=True, slots=True)
class RemoveNode:
    node: NodeId


@dataclass(frozen=True, slots=True)
class ReplaceNode:
    """Replace `node` with the node `by`. `address` is empty if `by` already belongs to the cluster."""

    node: NodeId
    by: NodeId
    address: str = ""


@dataclass(frozen=True, slots=True)
class DrainNode:
    node: NodeId
    leaders_only: bool = False
    undo: bool = False


@dataclass(frozen=True, slots=True)
class MoveReplica:
    group: GroupId
    from_node: NodeId
    to_node: NodeId


@dataclass(frozen=True, slots=True)
class CancelMove:
    group: GroupId


@dataclass(frozen=True, slots=True)
class TransferTo:
    group: GroupId
    to_node: NodeId


AdminRequest: TypeAlias = (
    AddNode | RemoveNode | ReplaceNode | DrainNode | MoveReplica | CancelMove | TransferTo | Rebalance | SetReplicas
)

Commit: TypeAlias = Callable[[Reshape], Awaitable[CommandResult]]
CheckStreams: TypeAlias = Callable[[ModelRecord, int, int], None]
"""Checks that a model's workers can still open their push streams after a change, and raises `Refusal` if not. The
arguments are the model and the number of nodes that host its groups, before and after the change.
"""


class Administration:
    """Plans and starts changes during one term of group 0's leader. `cluster` is the cluster's id."""

    def __init__(
        self,
        machine: CatalogueMachine,
        node_client: NodeClient,
        mover: Mover,
        cluster: bytes,
        check_streams: CheckStreams = lambda *_: None,
        outdated_nodes: Callable[[], frozenset[NodeId]] = frozenset,
        lacking: Callable[[str], Sequence[NodeId]] = lambda _: (),
    ) -> None:
        self._machine = machine
        self._node_client = node_client
        self._cluster = cluster
        self._check_streams = check_streams
        self._outdated_nodes = outdated_nodes
        self._lacking = lacking
        self._regroups = 0
        """How many changes of voters this leader has attempted without a move."""
        self.mover = mover
        self._footprints = Footprints()
        self.turns = asyncio.Lock()
        """Serializes the requests and repairs that start moves."""

    def turn(self, request: AdminRequest) -> contextlib.AbstractAsyncContextManager[None]:
        """Return the lock to hold from `decide` through `carry_out`, so that repeated requests take turns."""
        takes_turns = isinstance(request, Rebalance | ReplaceNode | MoveReplica | SetReplicas)
        return self.turns if takes_turns else contextlib.nullcontext()

    async def execute(self, request: AdminRequest, commit: Commit) -> tuple[Actions, list[int]]:
        """Carry out the request. Return its actions, and the numbers of the moves that they have started."""
        if not _drained_by(request):
            async with self.turn(request):
                actions = await self.decide(request)
                return actions, await self.carry_out(actions, commit)
        # Drains take turns, so that each is checked together with the earlier ones. They arrive in batches and a survey
        # can take a second, so the survey precedes the turn.
        changes = self._machine.placement.next_move, self._regroups
        earlier, survey = await self.observe()
        async with self.turns:
            placement = self._machine.placement.with_moves_of(earlier)
            actions = self._drain(
                placement, survey, request, may_start=changes == (placement.next_move, self._regroups)
            )
            if isinstance(request, Rebalance) and actions.reshape is None:
                actions = replace(
                    actions, steps=()
                )  # The client polls with this request, and has printed the forecast.
            return actions, await self.carry_out(actions, commit)

    async def survey(self) -> Survey:
        return await self._node_client.survey(self._machine.nodes.values(), self._machine.groups)

    async def observe(self) -> tuple[Placement, Survey]:
        """Return what a decision needs: the placement, and a survey that includes the sizes of the groups."""
        before = self._machine.placement
        survey = await self.survey()
        models = self._machine.models.values()
        reserved, stored = self._footprints.total(models), self._footprints.total(models, on_disk=True)
        survey = replace(survey, reserved=reserved, stored=stored, outdated=self._outdated_nodes())
        return self._machine.placement.with_moves_of(before), survey

    async def decide(self, request: AdminRequest, *, dry_run: bool = False) -> Actions:
        """Survey the cluster and decide on the actions. Raises `Refusal` if the request is not possible."""
        newcomer = await self._newcomer(request)
        before = self._machine.placement
        placement, survey = await self.observe()
        if newcomer is not None:
            survey = survey.with_capacity_of(newcomer)
        match request:
            case Rebalance(drain_only=True) | DrainNode(leaders_only=False, undo=False):
                return self._drain(placement, survey, request)
            case Rebalance():
                if before.directory != placement.directory:  # The cluster changed during the survey.
                    return await self.decide(request, dry_run=dry_run)
                actions = self._with_enough_streams(
                    rebalancing.decide(placement, survey, request, dry_run=dry_run), survey
                )
                return self._with_advice(actions, placement)
            case SetReplicas(replicas):
                self.require_replica_count()
                return self._with_enough_streams(replica_count.decide(placement, survey, replicas), survey)
            case AddNode(address=address):
                return planning.add(placement, survey, _present(newcomer), address)
            case RemoveNode(node):
                return planning.remove(placement, survey, node)
            case ReplaceNode(node, by, address):
                new = NodeRecord(by, address, newcomer.node_uuid) if newcomer is not None else self._node(by)
                return replacing.replace_node(placement, survey, node, new)
            case DrainNode(node, undo=True):
                return planning.undo_drain(placement, survey, node)
            case DrainNode(node):
                return planning.drain_leaders(placement, survey, node)
            case MoveReplica(group, from_node, to_node):
                return planning.move(placement, survey, group, from_node, to_node)
            case CancelMove(group):
                return planning.cancel(placement, survey, group)
            case TransferTo(group, to_node):
                return planning.transfer(placement, survey, group, to_node)

    def require_replica_count(self) -> None:
        """Raise `Refusal` if a node runs a release without this setting, even if that node holds no replica."""
        older = sorted({*self._lacking(features.REPLICA_COUNT), *self._outdated_nodes()})
        features.require(features.REPLICA_COUNT, lambda _: older, "setting the number of replicas")

    async def carry_out(self, actions: Actions, commit: Commit) -> list[int]:
        """Record the actions and transfer leaderships. Return the numbers of the moves that have begun."""
        if actions.obsolete:
            # A group has one move at a time, so the actions cannot be recorded yet. A retry decides again.
            self.mover.give_up(actions.obsolete, "a replacement supersedes it")
            raise Refusal(Reason.NOT_READY, "earlier moves of these replicas are being cancelled", retry_after_ms=100)
        moves: list[int] = []
        # First delete the replicas that have left their groups, and change the voters. Once the reshape is
        # committed, a retry of the request skips planning and would not repeat these steps.
        await asyncio.gather(*map(self._delete, actions.strays))
        for regroup in actions.regroups:
            await self._regroup(regroup)
        if actions.reshape is not None:
            first = (await commit(actions.reshape)).value
            moves = list(range(first, first + len(actions.reshape.moves)))
            self.mover.poke()
        for transfer in actions.transfers:
            try:
                await self._transfer(transfer)
            except Refusal as refusal:
                if actions.progress is None:
                    raise
                log.info("group %d: %s; the next round tries again", transfer.group, refusal.message)
        return moves

    # --- helpers

    def _drain(self, placement: Placement, survey: Survey, request: AdminRequest, *, may_start: bool = True) -> Actions:
        numbers = _drained_by(request) or [n for n, node in placement.nodes.items() if node.state is NodeState.DRAINING]
        actions = draining.decide(placement, survey, numbers, may_start=may_start)
        if isinstance(request, DrainNode) and not actions.steps:
            return replace(actions, steps=(f"nothing more: node {request.node} receives no replicas and has no voter",))
        return actions if actions.reshape is None else self._with_enough_streams(actions, survey)

    def _with_enough_streams(self, actions: Actions, survey: Survey) -> Actions:
        """Return the actions, or raise `Refusal` if some model's ranks could not all open their streams afterwards.

        The check ignores nodes that are down, so it never prevents draining a dead node.
        """
        now = {group: observed.voter_nodes() for group, observed in survey.groups.items()}
        for model in self._machine.models.values():
            before, after = (
                len({node for group in model.groups for node in layout.get(group, ())} & survey.up)
                for layout in (now, {**now, **actions.layout})
            )
            self._check_streams(model, before, after)
        return actions

    def _with_advice(self, actions: Actions, placement: Placement) -> Actions:
        """Add the models that need more parts to the result of a rebalance."""
        assert actions.progress is not None
        layout = table_groups.staying_voters(placement.nodes, actions.layout)
        lines = table_groups.advice(self._machine.models.values(), layout, placement.replica_count)
        return replace(actions, progress=replace(actions.progress, outcome=(*actions.progress.outcome, *lines)))

    async def _transfer(self, transfer: LeaderTransfer) -> None:
        observed = await self._node_client.observe_group(transfer.group)
        if observed.leader != transfer.to:
            await self._node_client.transfer(observed, transfer.to)

    async def _regroup(self, regroup: Regroup) -> None:
        """Reorder or remove a group's voters. A failure raises a retryable `Refusal`, and the retry decides again."""
        observed, voters = regroup.observed, regroup.voters
        try:
            if observed.leader not in voters:
                # The current leader is among the voters to remove, so transfer its leadership first.
                await self._node_client.transfer(observed, max(voters, key=lambda one: observed.match.get(one, 0)))
                raise Refusal(Reason.NOT_READY, "its leadership was transferred first")
            await self._node_client.change(observed, voters=voters, learners=observed.configuration.learners)
        except Refusal as refusal:
            message = f"the voters of group {observed.group} were not changed yet: {refusal.message}"
            raise Refusal(Reason.NOT_READY, message) from None
        finally:
            self._regroups += 1
        removed = [(one, observed.node_of(one)) for one in observed.configuration.voters if one not in voters]
        strays = [Leftover(observed.group, one, node, self._node(node).node_uuid) for one, node in removed]
        await asyncio.gather(*map(self._delete, strays))

    async def _delete(self, stray: Leftover) -> None:
        """Delete a former member. If that fails, the next rebalance finds the replica again."""
        home = Home(stray.replica, stray.node, stray.node_uuid, self._node(stray.node).address)
        try:
            async with asyncio.timeout(DELETE_TIMEOUT_S):
                await self._node_client.delete(home, stray.group, stray.replica)
        except (Refusal, TimeoutError) as error:
            cause = error.message if isinstance(error, Refusal) else f"no response within {DELETE_TIMEOUT_S:g} s"
            log.info("replica %d of group %d stays on node %d: %s", stray.replica, stray.group, stray.node, cause)

    async def _newcomer(self, request: AdminRequest) -> UnregisteredNode | None:
        """Identify the server at the request's address. Return None if the request has no address."""
        match request:
            case AddNode(node, address):
                pass
            case ReplaceNode(_, node, address) if address:
                pass
            case _:
                return None
        if not 0 < node < FIRST_REPLICA:
            raise invalid("node", f"1 to {FIRST_REPLICA - 1}", node)
        found = await self._node_client.identify(address)
        if found.cluster != self._cluster:
            raise Refusal(
                Reason.WRONG_CLUSTER,
                f"the server at {address} belongs to cluster {found.cluster.hex()}, but this is cluster "
                f"{self._cluster.hex()}",
                hint="start it with an empty directory and this cluster's original --members, --token and --groups",
            )
        if found.node != node:
            raise invalid("node", f"{found.node}, the node that responds at {address}", node)
        return found

    def _node(self, number: NodeId) -> NodeRecord:
        node = self._machine.nodes.get(number)
        if node is None:
            raise Refusal(
                Reason.NOT_FOUND,
                f"node {number} does not exist",
                field="by",
                hint=f"start a server for it, and give its address: {number}=host:port",
            )
        return node


def _drained_by(request: AdminRequest) -> tuple[NodeId, ...]:
    """Return the nodes of a request that does nothing but drain them."""
    match request:
        case DrainNode(node, leaders_only=False, undo=False):
            return (node,)
        case Rebalance(drain=nodes, drain_only=True):
            return nodes
    return ()


def _present(newcomer: UnregisteredNode | None) -> UnregisteredNode:
    if newcomer is None:
        raise ValueError("the new node's identity was not queried")
    return newcomer

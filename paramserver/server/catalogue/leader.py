"""Handles client requests on the leader of the metadata group (group 0), which stores the cluster's metadata.

For a typical request, the leader first commits a command in group 0. A background task, the *reconciler*, forwards the
decision to the data groups, which store the models. The leader responds once those groups have applied the decision.
Requests about models are delegated to `models/`, and requests for a backup to `backups/`.

The reconciler, the replica moves and the lease timers run only while this node leads. The method `leading` starts them.
The method `deposed` stops them and redirects all waiting clients to the new leader.

Invariants:
- The leader responds only after the command is committed and all affected data groups have applied it.
- A lease ends only through a committed command.

This module runs on the server's event loop, and does not depend on gRPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import os
from collections.abc import Awaitable, Callable, Collection, Container, Mapping, Sequence

from paramserver.common.errors import Reason, Refusal, disk_full, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId, ReplicaId
from paramserver.consensus.runtime.interface import Applied, Committed, Outcome, Refused
from paramserver.model.spec import Mode
from paramserver.server.catalogue import commands
from paramserver.server.catalogue.backups.cuts import Cuts
from paramserver.server.catalogue.backups.opening import ALARM, Opening
from paramserver.server.catalogue.backups.requests import CutRequests
from paramserver.server.catalogue.commands import (
    ClaimRank,
    ClientCommand,
    Command,
    CommandEnvelope,
    OpenSession,
    PinAdvanced,
    RegisterNode,
    ReleaseRank,
    ShardCreated,
    ShardDeleted,
)
from paramserver.server.catalogue.locks.barriers import Barriers
from paramserver.server.catalogue.locks.leases import LockLeases
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.models.changes import ModelChanges
from paramserver.server.catalogue.models.lifecycle import Lifecycle
from paramserver.server.catalogue.placement import joining
from paramserver.server.catalogue.placement.administration import (
    Administration,
    AdminRequest,
    CheckStreams,
    DrainNode,
    TransferTo,
)
from paramserver.server.catalogue.placement.facts import Absences
from paramserver.server.catalogue.placement.healer import Healer
from paramserver.server.catalogue.placement.moved import Told, find, recording
from paramserver.server.catalogue.placement.observations import NodeClient, Survey
from paramserver.server.catalogue.placement.planning import Actions
from paramserver.server.catalogue.placement.records import GroupShrunk, Reshape
from paramserver.server.catalogue.placement.registrar import Registrar, Witness
from paramserver.server.catalogue.placement.replica_moves import TARGET_PATIENCE_S, Mover
from paramserver.server.catalogue.publishing.holds import Holds
from paramserver.server.catalogue.ranks.leases import LeaseClock, LeaseKey
from paramserver.server.catalogue.reconciler import Execute, Report, ShardReconciler
from paramserver.server.catalogue.rounds.coordinator import RoundCoordinator
from paramserver.server.catalogue.sessions import CommandResult, NotApplied, SessionProof, SessionRecord
from paramserver.server.catalogue.state import AccessToken, ModelId, ModelRecord, NodeRecord, SessionId
from paramserver.server.catalogue.tokens.records import RevokeToken
from paramserver.server.defaults import LEASE_MS
from paramserver.server.features import FULL_TABLES
from paramserver.wire.protos import RankView

log = logging.getLogger(__name__)

LEASE_CHECK_MS = 200
REMIND_MS = 5000
"""How often the list of access tokens is resent to the nodes."""
TOLD_MS = 1000
TOLD_CHECK_S = 0.01
MOVED_CHECK_S = 1.0
"""How often the leader checks whether nodes have changed their addresses."""
REGISTER_AGAIN_S = 0.1
SEQUENCE_MAX = 2**62
NEWS_WAIT_MS_MAX = 2000
"""The longest time that a reader's long poll waits for the next version."""


@dataclass(frozen=True, slots=True)
class RankClaim:
    """The result of a successful claim of a rank.

    `view` records which lease holds each rank. Every data group has applied this view. `lowest_version` is the lowest
    version of any of the model's blocks, and the rank resumes training from that version (`m` in S7 restarted-rank).
    `highest_version` shows whether some blocks already have that step.
    """

    lease_epoch: int
    view: RankView
    lowest_version: int
    highest_version: int
    lease_ms: int


@dataclass(frozen=True, slots=True)
class Reshaped:
    """The outcome of an `AdminRequest`. `moves` lists the replica moves that now run in the background."""

    actions: Actions
    moves: tuple[int, ...] = ()


@dataclass(slots=True)
class Leadership:
    """The objects that exist only during one term in which this node leads group 0."""

    term: int
    reconciler: ShardReconciler
    administration: Administration | None
    cuts: Cuts | None
    tasks: list[asyncio.Task[None]]
    healer: Healer | None = None
    registrar: Registrar | None = None


class CatalogueLeader:
    """Receives the events of group 0 as its `GroupListener`, and serves clients while this node leads."""

    def __init__(
        self,
        machine: CatalogueMachine,
        *,
        propose: Callable[[bytes], Awaitable[Outcome]],
        execute: Execute,
        elsewhere: Callable[[], Refusal],
        nodes: Callable[[], Mapping[NodeId, NodeRecord]],
        now_ms: Callable[[], int],
        lease_ms: int = LEASE_MS,
        node_client: Callable[[int], NodeClient] | None = None,
        cluster: bytes = b"",
        confirm: Callable[[], Awaitable[object]] | None = None,
        reported_addresses: Callable[[], tuple[Told, Container[NodeId]]] | None = None,
        lacking: Callable[[str], Sequence[NodeId]] = lambda _: (),
        peer_starts_closed: Callable[[], bool] = lambda: False,
        witness: Witness | None = None,
        check_streams: CheckStreams = lambda *_: None,
        target_patience_s: float = TARGET_PATIENCE_S,
        heal_after_s: float = 0.0,
        start_closed: bool = False,
        first_replicas: int = 0,
    ) -> None:
        """Connect the leader to the rest of the server.

        Args:
            machine: This node's replica of the catalogue.
            propose: Commits a command in group 0.
            execute: Commits a command in a data group.
            elsewhere: Returns the `Refusal` that redirects a client to the current leader.
            nodes: Returns the cluster's members with their uuids, as far as this node knows them.
            now_ms: A monotonic clock.
            lease_ms: The duration of a lease.
            node_client: Returns a client for calling other nodes in the given term. Without it, nodes and replicas
                cannot be changed.
            cluster: The cluster's id.
            confirm: Returns once a quorum has confirmed that this node's state is current. Without it, reads are not
                linearizable.
            reported_addresses: Returns the addresses that nodes report, and the nodes that have certainly moved (see
                `placement.moved`).
            lacking: Returns the nodes with replicas that may not support the named feature, optimizer or codec.
            peer_starts_closed: Returns whether another server is known to have `--start-closed`.
            witness: This server's own knowledge. Without it, no facts about the cluster are recorded.
            check_streams: Rejects a drain or rebalance that leaves too few nodes for a model's push streams.
            target_patience_s: How long a move waits for a target that cannot hold the new replica.
            heal_after_s: How long a node may lag before its replicas move. 0 turns healing off.
            start_closed: Whether this server asks for a new cluster to be closed.
            first_replicas: The number of replicas per group to record if the cluster has none yet, or 0.
        """
        self._machine = machine
        self._propose = propose
        self._execute = execute
        self._elsewhere = elsewhere
        self._nodes = nodes
        self._now_ms = now_ms
        self._node_client = node_client
        self._cluster = cluster
        self._confirm = confirm
        self._reported_addresses = reported_addresses
        self.lacking = lacking
        self._witness = witness
        self._check_streams = check_streams
        self._target_patience_s = target_patience_s
        self._heal_after_s = heal_after_s
        self.first_replicas = first_replicas
        self._leases = LeaseClock(lease_ms)
        self._leadership: Leadership | None = None
        self._news = asyncio.Event()
        """This event is set and replaced whenever entries are applied or this node stops leading."""
        self.holds = Holds(now_ms)
        """Keeps the published weights that readers and backups still need."""
        self.backups = CutRequests(self, machine, self.holds)
        """Handles requests for a cut."""
        self.opening = Opening(self, machine, starts_closed=lambda: start_closed or peer_starts_closed())
        """Decides which calls a closed cluster serves, and opens it."""
        self.changes = ModelChanges(self, self.backups)
        """Handles learning rate changes and pins."""
        self.lifecycle = Lifecycle(self, machine, self.holds)
        """Handles the creation, loading and deletion of models."""
        self.rounds = RoundCoordinator(self)
        self.lock_leases = LockLeases(self, lambda: machine.locks)
        self.barriers = Barriers(self, lambda: machine.locks, lambda: machine.models.values())

    # --- GroupListener

    def leading(self, term: int) -> None:
        self.deposed(term)
        reconciler = ShardReconciler(
            lambda: self._machine.models,
            self._execute,
            self._report,
            lambda: self._machine.leaving,
            lambda: not self.lacking(FULL_TABLES),
        )
        self._leases.leading(self._machine.models, self._now_ms())
        tasks = [
            asyncio.create_task(self._expire_leases(), name="leases of group 0"),
        ]
        node_client = self._node_client(term) if self._node_client is not None else None
        administration = self._administration(node_client) if node_client is not None else None
        registrar = None
        if administration is not None and self._witness is not None:
            registrar = Registrar(lambda: self._machine.placement, administration.survey, self._witness, self._quietly)
        tasks.append(asyncio.create_task(self._register_nodes(registrar), name="nodes of group 0"))
        if node_client is not None and self._reported_addresses is not None:
            tasks.append(
                asyncio.create_task(self._follow(node_client, self._reported_addresses), name="moved nodes of group 0")
            )
        cuts = Cuts(self._machine, node_client, reconciler, self.backups.commit) if node_client is not None else None
        healer = None
        if administration is not None:
            healer = Healer(
                administration,
                lambda: self._machine.placement,
                commit=self._commit_own,
                record=self._record_observed,
                heal_after_s=self._heal_after_s,
                first_replicas=self.first_replicas,
            )
            tasks.append(asyncio.create_task(healer.run(), name="healing"))
        self._leadership = Leadership(term, reconciler, administration, cuts, tasks, healer, registrar)
        self._carry_out()

    def deposed(self, term: int) -> None:
        leadership, self._leadership = self._leadership, None
        self._tell()
        self._leases.deposed()
        self.rounds.deposed()
        self.lock_leases.deposed()
        self.barriers.deposed()
        if leadership is not None:
            leadership.reconciler.end()
            if leadership.administration is not None:
                leadership.administration.mover.end()
            for task in leadership.tasks:
                task.cancel()

    def leader_changed(self, leader: ReplicaId, term: int) -> None:
        pass

    def applied(self, batch: Sequence[Applied]) -> None:
        """Act on newly applied decisions, even if the client that requested them has stopped waiting."""
        self._tell()
        self._carry_out()

    def _tell(self) -> None:
        news, self._news = self._news, asyncio.Event()
        news.set()

    def _carry_out(self) -> None:
        if self._leadership is not None:
            self._leadership.reconciler.poke_all()
            self.rounds.poke()
            self.lock_leases.waiting.wake()
            self.barriers.waiting.wake()
            if self._leadership.administration is not None:
                self._leadership.administration.mover.poke()
            if self._leadership.healer is not None:
                self._leadership.healer.poke()

    def restored(self, index: int) -> None:
        pass

    def handing_over(self, to: ReplicaId) -> None:
        pass

    def drained(self) -> bool:
        return True

    def note(self) -> bytes:
        return b""

    def noted(self, replica: ReplicaId, note: bytes) -> None:
        pass

    # --- client requests

    async def open_session(self, client: bytes, secret_digest: bytes, name: str) -> SessionId:
        self.require_leadership()
        answer = await self._commit(CommandEnvelope(OpenSession(client, secret_digest, name)))
        return answer.value

    async def confirmed(self) -> None:
        """Confirm with a quorum that this node still leads, or raise `Refusal`.

        If the caller then reads the catalogue without an `await` in between, the read is linearizable: it reflects
        every response that was sent before this call.
        """
        self.require_leadership()
        if self._confirm is not None:
            await self._confirm()

    def describe(self, *, name: str = "", model: ModelId = 0) -> ModelRecord:
        self.require_leadership()
        name = self._machine.known_as(name)
        found = self._machine.models.get(model) if model else self._machine.named(name)
        if found is None or (name and found.spec.name != name):
            field = "model" if model else "name"
            raise Refusal(
                Reason.NOT_FOUND,
                f"no model {'has the id ' + str(model) if model else repr(name)}",
                field=field,
                received=str(model) if model else name,
                hint="create it first, or check the name",
            )
        return found

    async def newer_published(self, name: str, than: tuple[int, int], wait_ms: int) -> None:
        """Wait up to `wait_ms` for a version whose (epoch, version) is above `than`. Raises `Refusal`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(wait_ms, NEWS_WAIT_MS_MAX) / 1000):
                while True:
                    found = self.describe(name=name)
                    head = found.published[-1] if found.published else None
                    if found.spec.mode is not Mode.PUBLISHED or (head and (head.epoch, head.version) > than):
                        return
                    await self._news.wait()

    async def claim_rank(self, caller: SessionProof, model: ModelId, generation: int, rank: int) -> RankClaim:
        """Claim a rank, and return once every data group of the model has applied the view that grants it."""
        leadership = self.require_leadership()
        try:
            answer = await self.commit_for(caller, ClaimRank(model, generation, rank))
        except NotApplied as refused:
            if refused.answer.reason != Reason.RANK_TAKEN:
                raise
            raise self._rank_taken(model, rank, refused.answer) from None
        self.renewed(LeaseKey(model, rank, answer.value))
        confirmed = await leadership.reconciler.everywhere(model, lambda group: group.view >= answer.view)
        # If another rank was claimed in the meantime, the current view is newer than the one that this call waited for.
        # Return the current view anyway, because the data groups either have it or will receive it soon.
        return RankClaim(
            lease_epoch=answer.value,
            view=self.describe(model=model).view,
            lowest_version=min(group.lowest_version for group in confirmed),
            highest_version=max(group.highest_version for group in confirmed),
            lease_ms=self._leases.lease_ms,
        )

    def renew(
        self,
        caller: SessionProof,
        model: ModelId,
        rank: int,
        lease_epoch: int,
        initialization_epoch: int,
        pin: int = 0,
    ) -> RankView:
        """Renew a lease without writing to the log, and return the model's view.

        By default, this renews the rank's lease. With `initialization_epoch`, it renews the lease for sending initial
        values. With `pin`, it renews a pin, which keeps one version of a model while that version is saved. Renewing
        one pin renews all pins of the session, because a backup has a pin on every model.
        """
        self.require_leadership()
        self.authenticate(caller)
        found = self.describe(model=model)
        if pin:
            now = found.pinned
            ours = now is not None and now.session == caller.session and now.number == pin
            key = LeaseKey(model, 0, pin, pin=True)
            current = now.number if now is not None else 0
            if ours:
                self.backups.renew_pins(caller.session)
        elif initialization_epoch:
            lease = found.initialization
            ours = lease.session == caller.session and lease.epoch == initialization_epoch
            key = LeaseKey(model, 0, initialization_epoch, initialization=True)
            current = lease.epoch
        else:
            if not 0 <= rank < len(found.leases):
                raise invalid("rank", f"0 to {len(found.leases) - 1}", rank)
            held = found.leases[rank]
            ours = held.held and held.session == caller.session and held.epoch == lease_epoch
            key = LeaseKey(model, rank, lease_epoch)
            current = held.epoch
        if not ours:
            raise Refusal(
                Reason.STALE_LEASE,
                f"session {caller.session} does not hold the lease in that epoch; the latest epoch is {current}",
                epoch=current,
                rank=rank,
                view=found.view.number,
                hint="claim it again",
            )
        self.renewed(key)
        return found.view

    async def release(self, caller: SessionProof, model: ModelId, rank: int, lease_epoch: int) -> None:
        self.require_leadership()
        await self.commit_for(caller, ReleaseRank(model, rank, lease_epoch))

    async def survey(self) -> Survey:
        return await self._administering().survey()

    @property
    def mover(self) -> Mover:
        """The object that runs replica moves. Raises `Refusal` if this node is not the leader."""
        return self._administering().mover

    async def reshape(self, caller: SessionProof, request: AdminRequest, *, dry_run: bool) -> Reshaped:
        """Plan and start a change of nodes, group members or leaders. A dry run only plans, and needs no session."""
        administration = self._administering()
        if not dry_run:
            before = self.authenticate(caller).answered(caller.sequence)
            hands_over = isinstance(request, TransferTo) or (isinstance(request, DrainNode) and request.leaders_only)
            if before is not None and before.ok and not hands_over:
                # The request is a retry, and its first attempt is already committed. Do not decide again, because the
                # new actions would conflict with the moves that the first attempt started.
                return Reshaped(Actions(steps=("recorded before",)), (before.value,) if before.value else ())

        async def commit(reshape: Reshape) -> CommandResult:
            return await self.commit_for(caller, reshape)

        if dry_run:
            return Reshaped(await administration.decide(request, dry_run=True))
        actions, moves = await administration.execute(request, commit)
        return Reshaped(actions, tuple(moves))

    def drain_obstacle(self, node: NodeId) -> str:
        """Return why a replica of this draining node has no target, or an empty string."""
        healer = self.require_leadership().healer
        return "" if healer is None else healer.obstacles.get(node, "")

    async def join(self, founders: Collection[NodeId], address: str, uuid: bytes) -> NodeId:
        """Return the number of a server that joins automatically, and record the server if it is new."""
        async with self._administering().turns:
            await self.confirmed()
            number, command = joining.assign(self._machine.placement, founders, address, uuid)
            if command is not None:
                await self._commit_own(command)
                log.info("node %d has joined at %s", number, address)
        return number

    async def change_token(self, command: AccessToken | RevokeToken) -> tuple[NodeId, ...]:
        """Create or revoke a token, and return the nodes that have not confirmed the change within `TOLD_MS`."""
        self.require_leadership()
        await self._commit(CommandEnvelope(command))
        self._carry_out()
        until_ms = self._now_ms() + TOLD_MS
        while (behind := self.mover.behind()) and self._now_ms() < until_ms:  # noqa: ASYNC110 (seldom, and short)
            await asyncio.sleep(TOLD_CHECK_S)
        return behind

    async def models(self) -> list[ModelRecord]:
        """Return all models sorted by name, except those that are still being loaded."""
        await self.confirmed()
        found = [model for model in self._machine.models.values() if not model.loading]
        return sorted(found, key=lambda model: model.spec.name)

    @property
    def leads(self) -> bool:
        return self._leadership is not None

    @property
    def lease_ms(self) -> int:
        return self._leases.lease_ms

    def troubles(self) -> list[str]:
        leadership = self._leadership
        if leadership is None:
            return []
        moving = leadership.administration.mover.troubles() if leadership.administration is not None else []
        healing = leadership.healer.lines() if leadership.healer is not None else []
        closed = [ALARM] if self.opening.is_closed else []
        maintenance = leadership.registrar.alarms() if leadership.registrar is not None else []
        return closed + leadership.reconciler.troubles() + moving + healing + maintenance

    def healing_state(self) -> str:
        """Return the `Healer.state`, or an empty string if this node does not lead."""
        if self._leadership is None:
            return ""
        return "off" if self._leadership.healer is None else self._leadership.healer.state

    # --- methods that the features call (`interface.py`)

    def require_leadership(self) -> Leadership:
        """Return the current leadership, or raise a `Refusal` that redirects to the leader."""
        if self._leadership is None:
            raise self._elsewhere()
        return self._leadership

    def authenticate(self, caller: SessionProof) -> SessionRecord:
        """Return the caller's session. Raises `Refusal` if it is not open or the secret is wrong."""
        session = self._machine.session(caller.session)
        if session is None:
            raise Refusal(Reason.UNKNOWN_SESSION, f"session {caller.session} is not open", hint="open a session")
        if not session.owns(caller.secret_digest):
            raise Refusal(Reason.WRONG_SECRET, f"wrong secret for session {caller.session}")
        return session

    def answered(self, caller: SessionProof) -> bool:
        """Return whether a result is already stored for the caller's sequence number. Raises `Refusal`."""
        return self.authenticate(caller).answered(caller.sequence) is not None

    def now_ms(self) -> int:
        return self._now_ms()

    async def commit(self, command: Command) -> CommandResult:
        """Commit a command on the leader's own behalf, without a session."""
        return await self._commit(CommandEnvelope(command))

    def renewed(self, key: LeaseKey) -> None:
        self._leases.renewed(key, self._now_ms())

    def lease_ends_in_ms(self, key: LeaseKey) -> int:
        return self._leases.ends_in_ms(key, self._now_ms())

    # --- helpers

    def _administration(self, node_client: NodeClient) -> Administration:
        async def commit(command: Command) -> CommandResult:
            return await self._commit(CommandEnvelope(command))

        machine = self._machine
        mover = Mover(lambda: machine.placement, lambda: machine.groups, node_client, commit, self._target_patience_s)
        outdated_nodes = frozenset if self._witness is None else self._witness.outdated_nodes
        return Administration(
            machine, node_client, mover, self._cluster, self._check_streams, outdated_nodes, self.lacking
        )

    def _administering(self) -> Administration:
        administration = self.require_leadership().administration
        if administration is None:
            raise Refusal(Reason.NOT_READY, "this server cannot reach other nodes")
        return administration

    async def commit_for(self, caller: SessionProof, command: ClientCommand) -> CommandResult:
        self.authenticate(caller)
        if not 1 <= caller.sequence < SEQUENCE_MAX:
            raise invalid("sequence", f"1 to {SEQUENCE_MAX - 1}", caller.sequence)
        return await self._commit(CommandEnvelope(command, caller.session, caller.sequence, caller.secret_digest))

    async def _commit(self, envelope: CommandEnvelope) -> CommandResult:
        """Commit and apply a command, and return its result.

        Raises `NotApplied` if the state machine rejected it, and another `Refusal` if it may not have been committed.
        """
        outcome = await self._propose(commands.encode(envelope))
        match outcome:
            case Committed(result=CommandResult() as answer):
                if not answer.ok:
                    raise NotApplied(answer)
                return answer
            case Refused(busy=True):
                # Too many commands are pending, or leadership is being transferred. Both conditions are brief.
                raise Refusal(
                    Reason.BUSY,
                    f"group 0 is not accepting commands: {outcome.reason or 'too many are pending'}",
                    retry_after_ms=50,
                )
            case Refused(full=True):
                raise disk_full(0)
            case Refused():
                raise self._elsewhere()
            case _:
                raise Refusal(
                    Reason.NOT_READY,
                    "group 0's leader changed before the outcome was known; it is safe to retry with the same "
                    "sequence number",
                )

    def _rank_taken(self, model: ModelId, rank: int, answer: CommandResult) -> Refusal:
        ends_ms = self.lease_ends_in_ms(LeaseKey(model, rank, answer.value))
        holder = self.holder(answer.holder)
        return Refusal(
            Reason.RANK_TAKEN,
            f"rank {rank} is held by {holder}; its lease ends in {ends_ms} ms unless it is renewed",
            field="rank",
            rank=rank,
            holder=holder,
            holder_name=self._name_of(answer.holder),
            lease_ends_ms=ends_ms,
            retry_after_ms=ends_ms,
            epoch=answer.value,
            hint="wait for the lease to end, or use the holder's session file",
        )

    def holder(self, session: SessionId) -> str:
        """Describe the session for a message."""
        name = self._name_of(session)
        return f"{name} (session {session})" if name else f"session {session}"

    def _name_of(self, session: SessionId) -> str:
        known = self._machine.session(session)
        return known.name if known is not None else ""

    # --- background tasks

    async def _report(self, reached: Report) -> None:
        await self._commit(CommandEnvelope(reached))
        if isinstance(reached, ShardCreated | ShardDeleted):
            return
        stage = reached.stage.name.lower()
        what = "pin" if isinstance(reached, PinAdvanced) else "learning rate"
        log.info("%s %d of model %d: %s at step %d", what, reached.number, reached.model, stage, reached.step)

    async def _expire_leases(self) -> None:
        reminded_ms = self._now_ms()
        while True:
            await asyncio.sleep(LEASE_CHECK_MS / 1000)
            if self._machine.placement.tokens and self._now_ms() - reminded_ms >= REMIND_MS:
                reminded_ms = self._now_ms()
                if self._leadership is not None and self._leadership.administration is not None:
                    self._leadership.administration.mover.remind()
            await self.expire_due()
            await self.lock_leases.expire_due()
            self.barriers.drop_silent()

    async def expire_due(self) -> None:
        """Propose the end of every expired lease."""
        for expire in self._leases.due(self._machine.models, self._now_ms()):
            if await self._quietly(expire):
                if isinstance(expire, PinAdvanced):
                    log.info("pin %d of model %d reached its time limit", expire.number, expire.model)
                    continue
                what = "initialization" if expire.initialization else f"rank {expire.rank}"
                log.info("the lease of %s of model %d ended, epoch %d", what, expire.model, expire.lease_epoch)

    async def _register_nodes(self, registrar: Registrar | None) -> None:
        """Register each member that this node knows but the catalogue lacks. Then keep the facts about them current."""
        while True:
            for node in self._nodes().values():
                if node.node not in self._machine.nodes:
                    await self._quietly(RegisterNode(node, closes=self.opening.must_close))
            if not self.opening.must_close:
                break
            await asyncio.sleep(REGISTER_AGAIN_S)
        if self._machine.closed:
            log.warning("%s", ALARM)
        if registrar is not None:
            await registrar.run()

    async def _record_observed(self, observed: Absences | GroupShrunk) -> None:
        if self._witness is not None:
            await self._quietly(observed)

    async def _follow(self, node_client: NodeClient, told: Callable[[], tuple[Told, Container[NodeId]]]) -> None:
        """Record the new addresses of nodes that were restarted elsewhere."""
        while True:
            await asyncio.sleep(MOVED_CHECK_S)
            moved = await find(self._machine.nodes, *told(), node_client)
            if (found := recording(self._machine.nodes, moved)) is None:
                continue
            try:
                await self._commit_own(found)
            except Refusal as refusal:
                log.warning("%s: not recorded: %s", found.why, refusal.message)
            else:
                log.info("%s", found.why)

    async def _commit_own(self, reshape: Reshape) -> CommandResult:
        """Commit a change that no client requested. The state machine accepts it only in a session."""
        secret = hashlib.sha256(os.urandom(32)).digest()
        session = await self.open_session(os.urandom(16), secret, "group 0")
        return await self.commit_for(SessionProof(session, 1, secret), reshape)

    async def _quietly(self, command: Command) -> bool:
        """Commit a command and return whether it succeeded. A failure is only logged, because this leader or a later
        leader will propose the command again.
        """
        try:
            return (await self._commit(CommandEnvelope(command))).ok
        except Refusal as refusal:
            log.debug("%s: %s", type(command).__name__, refusal.message)
            return False

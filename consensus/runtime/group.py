"""One replica of one group on this node: it drives the replica's core.

Owns the path of a command and of a read: the owner proposes, the core decides, and the parts of each `Ready` go to the
log writer, the network and the state machine's thread at the same time, whose reports come back to the core. It also
tells the owner who leads. Other modules do the rest: `startup`, `snapshots`, `admin_requests`, `members`, `piggyback`
(notes between state machines) and `outbox`. Invariants: every proposal gets exactly one outcome; a batch of committed
entries is one job on that thread; a replica that does not run says why, while the other groups of its node go on. Must
not know: what payloads mean, `threading`, sockets, snapshot files.

The core is only touched inside an input of the node (`Services.input`), which calls `carry_out` before it ends.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace

from paramserver.consensus.core.errors import Busy, NotLeader
from paramserver.consensus.core.interface import (
    AppendRequest,
    AppendResponse,
    Configuration,
    Core,
    Entry,
    GroupId,
    HeartbeatResponse,
    MembershipChange,
    NodeId,
    Payload,
    Ready,
    ReplicaId,
    Role,
    SnapshotMeta,
    SnapshotOffer,
)
from paramserver.consensus.runtime.admin_requests import AdminRequests
from paramserver.consensus.runtime.disk import brings_commands
from paramserver.consensus.runtime.entry_loader import EntryLoader
from paramserver.consensus.runtime.event_scope import ReplicaEventScope
from paramserver.consensus.runtime.interface import (
    APPLY_THREAD,
    Applied,
    GroupListener,
    OnConfiguration,
    Refused,
    StateMachine,
)
from paramserver.consensus.runtime.machine import AppliedBatch, Backlog, MachineHost
from paramserver.consensus.runtime.members import Members, ReplicaLocations
from paramserver.consensus.runtime.outbox import Outbox
from paramserver.consensus.runtime.piggyback import PiggybackedNotes
from paramserver.consensus.runtime.requests import (
    Done,
    MembershipDone,
    PendingProposals,
    PendingReads,
    ReadDone,
    TransferDone,
)
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.runtime.snapshots.manager import SnapshotManager
from paramserver.consensus.runtime.startup import ReplicaStartup
from paramserver.consensus.runtime.status import GroupStatus
from paramserver.consensus.storage.interface import GroupAppend, RecoveredGroup
from paramserver.consensus.transport.interface import (
    Envelope,
    NodeHeartbeat,
    NodeHeartbeatAnswer,
    Report,
    SnapshotAnswer,
    SnapshotChunk,
    SnapshotRequest,
)

_log = logging.getLogger(__name__)


class GroupHandle:
    """Made by `NodeRuntime.add_group`."""

    def __init__(
        self,
        services: Services,
        *,
        group: GroupId,
        replica: ReplicaId,
        configuration: Configuration,
        nodes: Mapping[ReplicaId, NodeId],
        machine: StateMachine,
        listener: GroupListener,
        mark: Callable[[], None],
        make_core: Callable[[RecoveredGroup | None], Core],
        recovered: RecoveredGroup | None,
        problem: str,
        on_configuration: OnConfiguration | None = None,
    ) -> None:
        self.group = group
        self.replica = replica
        self._locations = ReplicaLocations(nodes, configuration)
        self.problem = problem
        """Why this replica does not run; empty when all is well."""
        part = ReplicaEventScope(services.input(), mark=mark, stopped=lambda: self._stopped)
        self._services = replace(services, input=lambda: part)
        self._members = Members(configuration, self._locations, on_configuration)
        self._listener = listener
        self._mark = mark
        self._machine = MachineHost(
            group=group,
            machine=machine,
            configuration=configuration,
            node=services.node,
            incarnation=services.incarnation,
            load=lambda entries: services.writer.load(group, entries),
            budget_bytes=services.options.snapshot_budget_bytes,
        )
        self._startup = ReplicaStartup(
            self._services,
            group=group,
            machine=self._machine,
            make_core=make_core,
            recovered=recovered,
            restored=self._restored,
            run=self._run,
            cannot_run=self._cannot_run,
        )
        self._core: Core | None = None
        self._snapshots: SnapshotManager | None = None
        """Set together with the core."""
        self._disk_stalled = False
        self._proposals = PendingProposals()
        self._reads = PendingReads()
        self._admin_requests = AdminRequests(replica, listener, services.options)
        self._send = Outbox(self._services, group=group, locations=self._locations, listener=listener).send
        self._entry_loader = EntryLoader(self._services, group=group, send=self._send)
        self._notes = PiggybackedNotes(self._services, replica=replica, listener=listener, send=self._send)
        self._backlog = Backlog()
        self._stopped: bool = False
        self._leads_term = 0
        """The term in which this replica leads, as the listener knows it; 0: it does not lead."""
        self._served_term = 0
        self._leader: tuple[ReplicaId, int] = (0, 0)
        self.asleep: tuple[bool, ReplicaId, int, int] | None = None
        """(leads, leader, term, commit index) of a group that sleeps; None when it is awake."""
        self._observed_state: tuple[object, ...] = ()
        """`Core.observable_state` when the owner was last told of changes."""
        self._heard = False
        """A message came since the node noticed a stall of its process."""

    # --- what its owner calls ---------------------------------------------------------------------------------------

    def propose(self, payload: Payload, crc: int, done: Done) -> None:
        """Replicate and apply a command. `done` gets exactly one `Outcome`, on the host's thread; a refusal comes
        before this returns. `crc` is the CRC32C of `payload`, which must not change any more."""
        with self._services.input() as running:
            core = self._core
            if core is None or not running:
                done(Refused(0, 0))
                return
            size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
            if size > self._services.options.proposal_bytes_max:
                self._services.dropped["proposal_too_long"] += 1
                done(Refused(0, core.status().term))
                return
            if len(self._proposals) >= self._services.options.proposals_max or self._applies_too_much():
                done(Refused(self.replica, core.status().term, busy=True))
                return
            if self._services.writer.full():
                done(self._refused_full(core))
                return
            if self.distrusted:
                done(self._refused_distrusted(core))
                return
            try:
                term, index = core.propose(payload, crc)
            except NotLeader as error:
                done(Refused(error.leader, error.term))
                return
            except Busy as error:
                done(Refused(self.replica, core.status().term, busy=True, reason=str(error)))
                return
            self._proposals.add(term, index, done)

    def want_snapshot(self) -> None:
        """Write a snapshot as soon as the node has time for it, however short the log is."""
        with self._services.input() as running:
            if running and self._snapshots is not None:
                self._snapshots.want()

    def _refused_distrusted(self, core: Core) -> Refused:
        """This replica applies nothing until it has a new state, so it can neither serve nor propose."""
        status = core.status()
        leader = 0 if status.leader == self.replica else status.leader
        return Refused(leader, status.term, reason=self._not_to_be_trusted())

    def _applies_too_much(self) -> bool:
        return self._backlog.bytes > self._services.options.applying_bytes_max

    def _refused_full(self, core: Core) -> Refused:
        """The disk takes no commands. A replica that does not lead names the leader, whose disk may have space."""
        status = core.status()
        if status.role is not Role.LEADER:
            return Refused(status.leader, status.term)
        return Refused(self.replica, status.term, full=True, reason="the disk is full")

    def propose_membership(self, change: MembershipChange, done: MembershipDone) -> None:
        """Give the group the members that `change` names. `done` gets exactly one outcome: `Committed` (without a
        result) when the final configuration is committed and applied here, `Refused` with the reason (`busy`: the same
        change may be possible later), `Unknown` when leadership ended meanwhile. Asking again does no harm."""
        with self._services.input() as running:
            core = self._core
            if core is None or not running:
                done(Refused(0, 0, reason=self.problem or "this replica does not run"))
                return
            self._admin_requests.change(core, change, done)

    def read_index(self, done: ReadDone) -> None:
        """Call `done` with `ReadIndex` as soon as the state here may answer a linearizable read, or with `Refused` when
        no leader can confirm that now; exactly once. Works at the leader and at any other replica."""
        with self._services.input() as running:
            core = self._core
            if core is None or not running:
                done(Refused(0, 0, reason=self.problem or "this replica does not run"))
                return
            if self.distrusted:
                done(self._refused_distrusted(core))
                return
            if len(self._reads) >= self._services.options.reads_max:
                status = core.status()
                done(Refused(status.leader, status.term, busy=True, reason="too many reads wait"))
                return
            core.read(self._reads.add(done))

    def transfer(self, replica: ReplicaId, done: TransferDone) -> None:
        """Hand leadership to that replica. `done` gets exactly one outcome, at the latest after `transfer_ms`:
        `Transferred`, or `Refused` with the reason."""
        with self._services.input() as running:
            core = self._core
            if core is None or not running:
                done(Refused(0, 0, reason=self.problem or "this replica does not run"))
                return
            self._admin_requests.transfer(core, replica, done)

    def leader(self) -> tuple[ReplicaId, NodeId, int]:
        """(replica, node, term) of the leader; 0 for what this replica does not know."""
        if self._core is None:
            return 0, 0, 0
        status = self._core.status()
        leader = self.replica if status.role is Role.LEADER else status.leader
        return leader, self._locations.node_of(leader), status.term

    @property
    def nodes(self) -> Mapping[ReplicaId, NodeId]:
        """The node of each member, as far as it is known. Some removed members are among them."""
        return self._locations.known

    @property
    def prefers(self) -> ReplicaId:
        """At a leader: the replica that should lead instead of it; 0 when there is none, and at other replicas. Costs
        next to nothing, so that it can be asked often."""
        if not self._leads_term:
            return 0
        preferred = self._members.preferred(self.replica, self._services.avoided)
        return 0 if preferred == self.replica else preferred

    @property
    def ready_to_serve(self) -> bool:
        """It leads and its no-op of this term is applied."""
        return self._core is not None and self._core.status().ready_to_serve

    @property
    def voters(self) -> tuple[ReplicaId, ...]:
        """Of the configuration in force here."""
        return self._members.configuration.voters

    def report(self, replica: ReplicaId, content: bytes) -> None:
        """Send a message (at most `note_bytes_max`) to the state machine of another replica; it may be lost. Only a
        leader and its followers can send each other reports, and a report is dropped when the term has changed."""
        with self._services.input() as running:
            core = self._core
            if core is not None and running:
                self._notes.send_report(core, replica, content)

    def hold_snapshots(self, *, held: bool) -> None:
        """While the states of replicas differ and it is not known which is right, send this state to no follower that
        is merely behind: the copy would count as a second vote for it. Keep the log for such followers, so that they
        compute the state themselves."""
        with self._services.input() as running:
            if running and self._snapshots is not None:
                self._snapshots.hold(held=held)

    def distrust(self, reason: str) -> None:
        """This replica's state was found wrong. From now on the replica neither leads nor serves, but still votes and
        appends. It is rebuilt from its leader's snapshot; `GroupListener.restored` says when."""
        with self._services.input() as running:
            if self._snapshots is not None and running and not self.distrusted:
                self._snapshots.distrust(reason)
                self._proposals.forget()
                self._reads.stop(Refused(0, 0, reason=self._not_to_be_trusted()))

    def _not_to_be_trusted(self) -> str:
        return f"this replica is being rebuilt: {self.distrusted}"

    @property
    def distrusted(self) -> str:
        """Why this replica's state is not to be trusted; empty when it is."""
        return self._snapshots.rebuild.reason if self._snapshots is not None else ""

    def status(self) -> GroupStatus:
        return GroupStatus(
            core=self._core.status() if self._core is not None else None,
            problem=self.problem,
            distrusted=self.distrusted,
            configuration=self._members.configuration,
            dropped=dict(getattr(self._core, "dropped", {})),
            snapshots_written=self._snapshots.writer.written if self._snapshots is not None else 0,
            snapshots_sent=self._snapshots.sender.started if self._snapshots is not None else 0,
        )

    @property
    def core(self) -> Core | None:
        """For checks that look at all replicas from outside. They must not call its inputs."""
        return self._core

    # --- beginning and end ------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Restore the newest snapshot, then run. Called inside an input."""
        if not self.problem:
            self._startup.begin()

    def _was_removed(self) -> None:
        """A committed configuration removed this replica: it does nothing any more."""
        self.problem = f"replica {self.replica} is no member of group {self.group} any more; delete it from this node"
        _log.warning("%s", self.problem)
        self._end_requests(self.problem)

    def _cannot_run(self, problem: str) -> None:
        self.problem = problem
        _log.error("group %d does not run here: %s", self.group, problem)

    def _run(self, core: Core, snapshot: SnapshotMeta | None) -> SnapshotManager:
        self._core = core
        snapshots = self._snapshots = SnapshotManager(
            self._services,
            group=self.group,
            replica=self.replica,
            core=core,
            machine=self._machine,
            backlog=self._backlog,
            newest=snapshot,
            configuration=lambda: self._members.configuration,
            send=self._send,
            fit=self._tell_fit,
            restored=self._restored,
            resume=self._apply,
        )
        self._tell_fit()
        return snapshots

    def stop(self) -> None:
        """No more inputs will come. Callbacks that make a new request when they hear of the end are refused at once."""
        self._stopped = True
        if self._leads_term:
            self._depose()
        self._end_requests("this replica stops")
        if self._snapshots is not None:
            self._snapshots.stop()

    def _end_requests(self, reason: str) -> None:
        """Requests that wait get their outcome."""
        leader, term = self._leader
        self._reads.stop(Refused(leader, term, reason=reason))
        self._admin_requests.stop(term)

    # --- inputs from the node ---------------------------------------------------------------------------------------

    def received(self, node: NodeId, envelope: Envelope) -> None:
        core, snapshots, message = self._core, self._snapshots, envelope.message
        if core is None or snapshots is None:
            self._services.dropped["group_not_running"] += 1
            return
        if not self._locations.check_sender(message.sender, node):
            self._services.dropped["replica_not_on_node"] += 1
            return
        self._heard = True
        if isinstance(message, SnapshotChunk):
            snapshots.handle_chunk(message)
        elif isinstance(message, SnapshotAnswer):
            snapshots.handle_answer(message)
        elif isinstance(message, SnapshotOffer | NodeHeartbeat | NodeHeartbeatAnswer):
            # A host makes offers for its own core only, and heartbeats between nodes belong to no group.
            self._services.dropped["not_for_a_group"] += 1
        elif isinstance(message, SnapshotRequest):
            snapshots.handle_request(message)
        elif isinstance(message, Report):
            self._notes.handle_report(core, message)
        elif self._services.writer.exhausted() and brings_commands(message):
            self._services.dropped["disk_full"] += 1
        elif self._applies_too_much() and brings_commands(message):
            self._services.dropped["applying_too_much"] += 1
        else:
            core.step(message)
            if envelope.note and isinstance(message, AppendResponse | HeartbeatResponse):
                self._notes.handle_note(core, message, envelope.note)
        self._mark()

    def connection(self, node: NodeId, *, closed: bool) -> None:
        for replica in self._locations.replicas_on(node):
            if self._core is not None and replica != self.replica:
                self._core.connection(replica, closed=closed)
                if self._snapshots is not None:
                    self._snapshots.sender.connection(replica, closed=closed)
        self._mark()

    def tick(self, elapsed_ms: int, now_ms: int, *, beat: bool) -> None:
        if self._core is None or self._snapshots is None:
            return
        self._core.tick(elapsed_ms, beat=beat)
        self._admin_requests.tick(elapsed_ms)
        self._snapshots.tick(now_ms)
        self._mark()

    def storage(self, *, stalled: bool) -> None:
        """The node's disk makes no progress, or does again (bug: stalled_leader_stays)."""
        self._disk_stalled = stalled
        self._tell_fit()

    @property
    def needs_ticks(self) -> bool:
        """Whether something here waits for time to pass."""
        if self.asleep is None or self._admin_requests.transfers:
            return True
        return self._snapshots is not None and self._snapshots.active

    @property
    def elsewhere(self) -> dict[ReplicaId, NodeId]:
        """The other members, and their nodes."""
        return self._members.without(self.replica)

    def wake(self) -> None:
        """Something happened for which a sleeping group must wake."""
        if self._core is not None:
            self._core.wake()
            self._mark()

    def note_stall(self) -> None:
        """The node's process stood still: from now on note whether a message comes."""
        self._heard = False

    @property
    def heard_since_stall(self) -> bool:
        return self._heard

    # --- carrying out -----------------------------------------------------------------------------------------------

    def carry_out(self) -> None:
        """Do everything that the core has ready."""
        core, snapshots = self._core, self._snapshots
        if core is None or snapshots is None:
            return
        self._observe(core)
        while (ready := core.ready()) is not None:
            self._execute(core, snapshots, ready)
            self._observe(core)

    def _observe(self, core: Core) -> None:
        """Tell the owner what changed: leader, members, readiness, and the outcome of its requests."""
        observed = core.observable_state()
        if (
            observed == self._observed_state
            and not self._admin_requests.memberships
            and not self._admin_requests.transfers
        ):
            return
        self._observed_state = observed
        status = core.status()
        leads = status.role is Role.LEADER
        self.asleep = (leads, status.leader, status.term, status.commit_index) if status.quiesced else None
        if self._leads_term and (not leads or status.term != self._leads_term):
            self._depose()
        if leads:
            self._leads_term = status.term
        leader = (self.replica if leads else status.leader, status.term)
        if leader != self._leader:
            if status.term != self._leader[1] and self._snapshots is not None:
                self._snapshots.sender.stop()  # A Paxos acceptor sends a snapshot only in the ballot that it promised.
            self._leader = leader
            self._listener.leader_changed(*leader)
        self._members.follow(status)
        self._admin_requests.update(core, status)
        if status.removed and not self.problem:
            self._was_removed()
        if status.ready_to_serve and self._served_term != status.term:
            self._served_term = status.term
            self._listener.leading(status.term)

    def _depose(self) -> None:
        term, self._leads_term = self._leads_term, 0
        if self._snapshots is not None:
            self._snapshots.sender.stop()
        self._listener.deposed(term)
        self._proposals.forget()

    def _execute(self, core: Core, snapshots: SnapshotManager, ready: Ready) -> None:
        if ready.persist_number:
            self._persist(core, snapshots, ready)
        for message in ready.messages:
            if isinstance(message, AppendRequest):
                self._entry_loader.send(message)
            else:
                self._send(message)
        if ready.committed:
            self._apply(ready.committed)
            snapshots.rebuild.handed_out(ready.committed[-1].index)
        if ready.reads:
            status = core.status()
            refused = Refused(status.leader, status.term, reason="no leader confirms it now; ask again")
            for result in ready.reads:
                self._reads.handle_result(result, applied_index=status.applied_index, refused=refused)
        for replica in ready.send_snapshot:
            snapshots.sender.start(replica)

    def _persist(self, core: Core, snapshots: SnapshotManager, ready: Ready) -> None:
        append = GroupAppend(
            group=self.group,
            clear_forgetful=ready.clear_forgetful,
            install=ready.install,
            hard_state=ready.hard_state,
            entries=ready.entries,
        )
        if ready.install is not None:
            snapshots.install()

        def durable() -> None:
            with self._services.input() as running:
                if running:
                    core.persisted(ready.persist_number)
                    if ready.install is not None:
                        snapshots.load(ready.install)

        self._services.writer.submit(append, durable)

    # --- applying ---------------------------------------------------------------------------------------------------

    def _tell_fit(self) -> None:
        """Tell the core whether this replica is fit to lead."""
        if self._core is not None:
            self._core.storage(stalled=self._disk_stalled)
            self._core.distrust(distrusted=bool(self.distrusted))
            self._mark()

    def _apply(self, entries: tuple[Entry, ...] = ()) -> None:
        """Apply entries, in one job on their worker thread. Without entries: go on with those that had to wait."""
        self._backlog.add(entries)
        self._services.run(APPLY_THREAD, lambda: self._machine.apply(entries), self._applied)

    def _applied(self, batch: AppliedBatch) -> None:
        core, snapshots = self._core, self._snapshots
        if core is None or snapshots is None:
            return
        if batch.sizes:
            core.applied(batch.index)
            self._backlog.reached(batch.index)
        results: tuple[Applied, ...] = batch.results
        if results:
            self._listener.applied(results)
            self._proposals.applied(results)
        self._reads.applied(batch.index)
        snapshots.writer.applied(batch)

    def _restored(self, index: int) -> None:
        """The state machine's state was replaced by the one at that index."""
        self._listener.restored(index)
        self._reads.applied(index)

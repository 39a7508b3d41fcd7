"""Run all consensus groups of a node, routing their messages and driving their timers.

Every event, such as a message, tick, completed disk write or proposal, is handled inside the `event_scope`. When the
outermost scope exits, the node performs the resulting work of all groups. It sends the outgoing messages in one call
per destination node and channel, and then applies the committed entries.

Invariants:

* Every callback runs inside an `event_scope`. An exception there is a bug, and is passed to `fatal`.
* After a pause of the process, waiting messages are handled before the lost time is counted. At most one election
  timeout of that time is counted (C1 timing).

For example, a process is frozen for 2 seconds while its leader's heartbeats queue up in the socket. The first tick
after the pause advances no election timers. The node then reads the heartbeats. The next tick counts the lost time, but
only in the groups that have received nothing since the pause. That time is capped at 300 ms by default. A healthy
leader is therefore not deposed.

This module does no I/O and starts no threads, so the simulator can run it unchanged.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from paramserver.consensus.core.configuration import members_of, next_replica_of, problem_of
from paramserver.consensus.core.interface import Configuration, Core, GroupId, HardState, NodeId, Randomness, ReplicaId
from paramserver.consensus.core.protocols import CORES
from paramserver.consensus.runtime.disk import WatchedWriter, owner_unknown, problem_of_disk
from paramserver.consensus.runtime.disk_share import DiskShare
from paramserver.consensus.runtime.event_scope import EventScope
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.group.members import BOOTSTRAP_REPLICAS_MAX
from paramserver.consensus.runtime.heartbeats import PAIR_GROUP, Heartbeats
from paramserver.consensus.runtime.interface import (
    Clock,
    CreateOutcome,
    DeleteOutcome,
    GroupListener,
    LogWriter,
    OnConfiguration,
    Refused,
    ReplicaCreated,
    ReplicaDeleted,
    StateMachine,
    WorkerThreads,
)
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.runtime.policies.disk_budget import DiskBudget
from paramserver.consensus.runtime.policies.exchange import Fitness
from paramserver.consensus.runtime.policies.followers import Followers
from paramserver.consensus.runtime.policies.pacing import Pacing
from paramserver.consensus.runtime.policies.periods import Periods
from paramserver.consensus.runtime.policies.preference import Preference
from paramserver.consensus.runtime.policies.usage import CpuTimes
from paramserver.consensus.runtime.services import FILES_THREAD, Services, Slots
from paramserver.consensus.storage.interface import Creation, GroupAppend, RecoveredGroup, Recovery, SnapshotStore
from paramserver.consensus.transport.fitness import FitnessReport, Observation
from paramserver.consensus.transport.interface import (
    AsleepRow,
    Channel,
    Envelope,
    NodeHeartbeat,
    NodeHeartbeatAnswer,
    Transport,
)


class NodeRuntime:
    """The consensus runtime of one node, and the `Receiver` of its transport. Use it only on the event loop thread."""

    def __init__(
        self,
        *,
        node: NodeId,
        recovery: Recovery,
        writer: LogWriter,
        snapshots: SnapshotStore,
        threads: WorkerThreads,
        transport: Transport,
        clock: Clock,
        random: Callable[[GroupId], Randomness],
        options: RuntimeOptions | None = None,
        fatal: Callable[[BaseException], None] | None = None,
        cpu_times: CpuTimes = lambda: (0.0, 0.0),
    ) -> None:
        """Create the runtime. Raises `ValueError` if the options are invalid.

        `fatal` receives any exception inside `event_scope`, such as a broken invariant or a bug in a listener, before
        the exception propagates. It should exit the process, because event loops swallow exceptions from callbacks.
        `Fitness` describes the last two arguments.
        """
        options = options or RuntimeOptions()
        problems = options.validate()
        if problems:
            raise ValueError("; ".join(problems))
        self.node = node
        self.incarnation = recovery.incarnation
        self.dropped: Counter[str] = Counter()
        """The number of messages and chunks that the runtime has dropped, by reason."""
        self.stalls = 0
        """The number of process pauses, which are gaps of more than `stall_ms` between two ticks."""
        self._recovered = dict(recovery.groups)
        """The recovered state of the groups whose replicas have not been added yet."""
        self._damage = recovery.damage
        self._tombstones = set(recovery.tombstones)
        self._creating: dict[GroupId, tuple[ReplicaId, Callable[[CreateOutcome], None]]] = {}
        """The replicas whose creation is not yet durable, each with its completion callback."""
        self._deleting: dict[tuple[GroupId, ReplicaId], list[Callable[[DeleteOutcome], None]]] = {}
        self._writer = WatchedWriter(writer, options, clock)
        self._transport = transport
        self._clock = clock
        self._random = random
        self._options = options
        self._groups: dict[GroupId, GroupHandle] = {}
        self._awake: dict[GroupId, GroupHandle] = {}
        """The groups that receive ticks."""
        self._sleeping: dict[GroupId, tuple[tuple[bool, ReplicaId, int, int], tuple[NodeId, ...]]] = {}
        """For each quiescent (sleeping) group, its `GroupHandle.asleep` value and the nodes of its other members."""
        self.heartbeats = Heartbeats(
            incarnation=recovery.incarnation,
            beat_ms=options.raft.heartbeat_ms,
            asleep_beat_ms=options.asleep_heartbeat_ms,
            silence_ms=options.raft.election_timeout_ms,
            wake=self._wake,
        )
        self._committed: list[GroupHandle] = []
        """The groups that have entries to apply at the end of the current event."""
        self._unapplied: dict[GroupId, GroupHandle] = {}
        """The groups that had entries to apply at the last tick, or have had an event since."""
        self._outbox: dict[tuple[NodeId, Channel], list[Envelope]] = {}
        self._scope = EventScope(process_ready=self._process_ready, fatal=fatal)
        self._stopped = False
        self._ticked_ms = clock.now_ms()
        self._owed_ms = 0
        self.tick_soon: Callable[[], None] = lambda: None
        """The host's callback that moves the next tick to within `tick_ms`, because an event has started a timer."""
        self._steady = False
        """Whether the last tick allowed the host to wait until heartbeats are due."""
        writing = Slots(1)
        self._services = Services(
            node=node,
            incarnation=recovery.incarnation,
            options=options,
            clock=clock,
            writer=self._writer,
            share=DiskShare(self._writer, options, writing.all_taken),
            store=snapshots,
            threads=threads,
            send=self._queue,
            has_backlog=transport.has_backlog,
            event_scope=self.event_scope,
            dropped=self.dropped,
            log_busy=lambda: self._writer.busy,
            writing=writing,
            groups=self._groups,
            sending=Slots(options.transfers_max),
        )
        self._dirty = self._services.dirty
        self.recovered = self._services.recovered
        self.disk_share = self._services.share
        self.log_space = self._writer.space
        self._periods = Periods(options.judge_ms)
        self._unsampled_ms = self._unjudged_ms = 0
        self.followers = Followers(self._services, self._awake, self._periods)
        self.fitness = Fitness(
            self._services,
            self._groups,
            self.followers,
            self._periods,
            cpu_times=cpu_times,
            has_room=lambda: self.budget.has_room,
            send=lambda peer, report: transport.send(peer, Channel.CONTROL, [Envelope(PAIR_GROUP, report)]),
        )
        self._pacing = Pacing(self._services, self.followers, self.fitness.verdict_of)
        self.budget: DiskBudget = DiskBudget(self._services, self._groups, self.fitness.verdict_of)
        self._preference = Preference(self._services, self._groups, self.fitness.verdict_of)
        transport.bind(self)

    @property
    def disk_busy(self) -> float:
        """The share of the last seconds in which writes to the log were pending."""
        return self._writer.busy_share

    def disk_full(self) -> bool:
        return self._writer.full()

    def observation(self, node: NodeId) -> Observation:
        """Return how another node keeps up with the groups that this node leads."""
        return self.followers.observation(node, self._clock.now_ms())

    def queued_entries_max(self) -> int:
        return self._writer.queued_entries_max()

    def avoid(self, nodes: Iterable[NodeId]) -> None:
        """Set the nodes that should not lead any group. Their votes still count.

        Leadership is not transferred to these nodes. If a replica on such a node wins an election, it transfers
        leadership to the first voter on a node that is not avoided.
        """
        self._services.avoided.clear()
        self._services.avoided.update(nodes)

    # --- groups -----------------------------------------------------------------------------------------------------

    @property
    def groups(self) -> Mapping[GroupId, GroupHandle]:
        return self._groups

    @property
    def creations(self) -> Mapping[GroupId, Creation]:
        """The creation records that recovery found in the log, for the replicas that have not been added yet.

        `create_replica` wrote these records before the last restart. The caller must pass each replica to `add_group`.
        """
        return {group: found.create for group, found in self._recovered.items() if found.create is not None}

    def deleted(self, group: GroupId, replica: ReplicaId) -> bool:
        """Return whether the log has a tombstone (deletion record) for the replica.

        A deleted replica can never return (I1 replica-identity).
        """
        return (group, replica) in self._tombstones

    def add_group(
        self,
        *,
        group: GroupId,
        replica: ReplicaId,
        configuration: Configuration,
        nodes: Mapping[ReplicaId, NodeId],
        machine: StateMachine,
        listener: GroupListener,
        on_configuration: OnConfiguration | None = None,
    ) -> GroupHandle:
        """Add an existing replica, or one of the cluster's initial replicas, to the runtime.

        The replica runs once `start` has been called and its newest snapshot is restored. Recovered entries are applied
        again when they are known to be committed.

        If `configuration` does not record a member's node, `nodes` supplies it. If `create_replica` created this
        replica before a restart, the ID and configuration in its creation record override `replica` and
        `configuration`.

        Raises `ValueError` if the group is already present, the replica was deleted from this node, or a member's node
        is unknown.
        """
        found = self._recovered.get(group)
        if found is not None and found.create is not None:
            replica, configuration = found.create.replica, found.create.configuration
        problem = self._problem_of(group, replica, configuration, nodes)
        if problem:
            raise ValueError(f"group {group}, replica {replica}: {problem}")
        self._recovered.pop(group, None)
        configuration = replace(configuration, next_replica=next_replica_of(configuration))
        handle = GroupHandle(
            self._services,
            group=group,
            replica=replica,
            configuration=configuration,
            nodes={replica: self.node, **nodes},
            machine=machine,
            listener=listener,
            make_core=lambda recovered: self._make_core(group, replica, configuration, recovered),
            recovered=found,
            problem=problem_of_disk(found, damage=self._damage),
            on_configuration=on_configuration,
        )
        self._groups[group] = self._awake[group] = handle
        handle.storage(stalled=self.fitness.steps_down)
        if self._scope.running:
            with self._scope:
                handle.start()
        return handle

    def _problem_of(
        self, group: GroupId, replica: ReplicaId, configuration: Configuration, nodes: Mapping[ReplicaId, NodeId]
    ) -> str:
        """Return the reason why the replica cannot be added to this node, or an empty string."""
        problem = problem_of(configuration)
        if problem:
            return problem
        if group in self._groups or group in self._creating:
            return "this node already has a replica of the group"
        if (group, replica) in self._tombstones:
            return "it was deleted from this node, and its ID cannot be reused"
        homes = {**nodes, **{home.replica: home.node for home in configuration.homes}}
        if homes.get(replica, self.node) != self.node:
            return f"it belongs on node {homes[replica]}, not on node {self.node}"
        members = members_of(configuration)
        homeless = sorted(member for member in members if member not in homes and member >= BOOTSTRAP_REPLICAS_MAX)
        return f"no node is known for replicas {homeless}" if homeless else ""

    def create_replica(
        self,
        *,
        group: GroupId,
        replica: ReplicaId,
        configuration: Configuration,
        machine: StateMachine,
        listener: GroupListener,
        done: Callable[[CreateOutcome], None],
        on_configuration: OnConfiguration | None = None,
    ) -> None:
        """Durably create a new replica, and then start it with an empty log and `configuration`.

        Call this only when the metadata group (group 0) has decided to create the replica. A message from a peer never
        creates a replica (I1 replica-identity). If `configuration` names no node for a member, that member is one of
        the cluster's initial replicas, and its ID equals its node's ID.

        `done` is called exactly once. If the request is rejected, `done` is called before this returns.
        """
        with self._scope as running:
            problem = self._problem_of(group, replica, configuration, {})
            if not problem and group in self._recovered:
                problem = "the log holds a replica of this group; add it, or delete it first"
            if not problem and replica in configuration.voters:
                problem = "a new replica has no data, so it cannot start as a voter"
            if self._damage:
                problem = self._damage
            if problem or not running:
                done(Refused(0, 0, reason=problem or "this node is not running"))
                return
            if any(deleted == group for deleted, _ in self._deleting):
                # An old replica of this group is still being deleted. That deletion removes all files of the group, so
                # it would also remove the new replica's files.
                done(Refused(0, 0, busy=True, reason="a replica of the group is being deleted"))
                return
            self._creating[group] = (replica, done)

            def durable() -> None:
                with self._scope as running:
                    if not running:
                        return  # `stop` has already called `done`.
                    del self._creating[group]
                    self.add_group(
                        group=group,
                        replica=replica,
                        configuration=configuration,
                        nodes={},
                        machine=machine,
                        listener=listener,
                        on_configuration=on_configuration,
                    )
                    done(ReplicaCreated(group, replica))

            self._services.share.submit(GroupAppend(group=group, create=Creation(replica, configuration)), durable)

    def delete_replica(self, group: GroupId, replica: ReplicaId, done: Callable[[DeleteOutcome], None]) -> None:
        """Stop the replica, write a durable tombstone, release its log and delete its files (I1 replica-identity).

        The tombstone is written even if the replica is not on this node. A different replica of the same group is not
        affected. Repeating the call is safe. `done` is called exactly once.
        """
        with self._scope as running:
            if not running:
                done(Refused(0, 0, reason="this node is not running"))
            elif (group, replica) in self._deleting:
                self._deleting[group, replica].append(done)
            elif (group, replica) in self._tombstones:
                done(ReplicaDeleted(group, replica))
            elif group in self._creating and self._creating[group][0] == replica:
                done(Refused(0, 0, busy=True, reason=f"replica {replica} is being created"))
            elif self._replica_here(group) in (None, replica):
                self._delete(group, replica, done)
            else:
                self._entomb(group, replica, done)

    def _replica_here(self, group: GroupId) -> ReplicaId | None:
        """Return the ID of the replica that owns the group's log on this node.

        That replica may be running, being created, or recovered but not yet added. A recovered log without a creation
        record belongs to the initial replica, whose ID is the node's ID. Returns None if there is no log, or if the log
        is too corrupt to show which replica owns it.
        """
        if group in self._groups:
            return self._groups[group].replica
        if group in self._creating:
            return self._creating[group][0]
        found = self._recovered.get(group)
        if found is None or owner_unknown(found):
            return None
        return found.create.replica if found.create is not None else self.node

    def _delete(self, group: GroupId, replica: ReplicaId, done: Callable[[DeleteOutcome], None]) -> None:
        thread = FILES_THREAD
        handle = self._groups.get(group)
        if handle is not None:
            handle.stop()
            thread = handle.apply_thread
            del self._groups[group]
            self._awake.pop(group, None)
            self._unapplied.pop(group, None)
            self._woke(group)
        found = self._recovered.pop(group, None)
        if found is not None and owner_unknown(found) and replica != self.node:
            # Corruption hides which replica owned the log, so the owner may have been this node's initial replica of
            # the group. Write a tombstone for that replica too. Otherwise it could restart without its log and vote
            # twice in one term (I1 replica-identity).
            self._tombstones.add((group, self.node))
            self._services.share.submit(GroupAppend(group=group, tombstone=self.node), lambda: None)
        self._entomb(group, replica, done, thread)

    def _entomb(
        self, group: GroupId, replica: ReplicaId, done: Callable[[DeleteOutcome], None], thread: str = ""
    ) -> None:
        """Write the tombstone, and then delete the replica's files.

        `thread` names the worker thread that must finish its pending jobs for the group before the files are deleted.
        An empty name means that the replica has no files here, and nothing is deleted.
        """
        run, store = self._services.run, self._services.store
        self._tombstones.add((group, replica))
        self._deleting[group, replica] = [done]

        def buried() -> None:
            for waiting in self._deleting.pop((group, replica)):
                waiting(ReplicaDeleted(group, replica))

        def durable() -> None:
            with self._scope as running:
                if running and thread:
                    # Jobs run in order, so this empty job completes after all the replica's earlier jobs.
                    run(thread, lambda: None, remove_files)
                elif running:
                    buried()

        def remove_files(_: object) -> None:
            run(FILES_THREAD, lambda: store.delete_all(group), lambda _: buried())

        self._services.share.submit(GroupAppend(group=group, tombstone=replica, replaces_log=bool(thread)), durable)

    def _make_core(
        self, group: GroupId, replica: ReplicaId, configuration: Configuration, recovered: RecoveredGroup | None
    ) -> Core:
        return CORES[self._options.protocol](
            group=group,
            replica=replica,
            configuration=configuration,
            hard_state=recovered.hard_state if recovered is not None else HardState(),
            entries=recovered.entries if recovered is not None else (),
            snapshot=recovered.snapshot if recovered is not None else None,
            incarnation=self.incarnation,
            config=self._options.raft,
            random=self._random(group),
            forgetful=recovered is not None and recovered.forgetful,
        )

    # --- starting and stopping --------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the replicas.

        If the data directory is new, call this only after all members of the cluster have stored the directory's UUID.
        """
        with self._scope:
            self._scope.running = True
            self._ticked_ms = self._clock.now_ms()
            for handle in self._groups.values():
                handle.start()

    def stop(self) -> None:
        """Stop all replicas, and complete their pending requests. Pending proposals get `Unknown`.

        Later results from the log writer and the worker threads are ignored. Appends that were already submitted may
        still become durable, which is harmless.
        """
        if self._stopped:
            return
        with self._scope:
            for handle in list(self._groups.values()):
                handle.stop()
            self._scope.running = False
            self._stopped = True
            creating, self._creating = self._creating, {}
            for _, created in creating.values():
                created(Refused(0, 0, reason="this node is stopping; the replica may or may not have been created"))
            deleting, self._deleting = self._deleting, {}
            for waiting in deleting.values():
                for done in waiting:
                    done(Refused(0, 0, reason="this node is stopping; the replica may or may not have been deleted"))

    # --- inputs -----------------------------------------------------------------------------------------------------

    def event_scope(self) -> EventScope:
        """Return the context manager that must wrap the handling of every external event.

        Scopes may be nested, and the resulting work is performed when the outermost scope exits. Wrap several proposals
        in one scope to have them written and sent together. Entering the scope returns False if the node is not
        running, in which case the caller must do nothing.
        """
        return self._scope

    def received(self, node: NodeId, envelopes: Sequence[Envelope]) -> None:
        with self._scope as running:
            if not running:
                self.dropped["not_running"] += len(envelopes)
                return
            for envelope in envelopes:
                message = envelope.message
                if isinstance(message, (NodeHeartbeat, NodeHeartbeatAnswer)):
                    self._node_heartbeat_received(node, message)
                elif isinstance(message, FitnessReport):
                    self.fitness.received(node, message)
                else:
                    self._group_received(node, envelope)

    def _group_received(self, node: NodeId, envelope: Envelope) -> None:
        handle = self._groups.get(envelope.group)
        if handle is None:
            # A message never creates a replica (I1 replica-identity).
            self.dropped["unknown_group"] += 1
        else:
            handle.received(node, envelope)

    def _node_heartbeat_received(self, node: NodeId, message: NodeHeartbeat | NodeHeartbeatAnswer) -> None:
        """Handle a combined heartbeat, or its response, for all groups that two nodes share.

        A row can put its group to sleep, so the rows must be handled before the hash of the sleeping groups.
        """
        for row in message.rows:
            self._group_received(node, row)
        self._process_ready_groups()
        if isinstance(message, NodeHeartbeat):
            confirmed = [one for one in message.leaderships if self._contact(node, *one)]
            self.heartbeats.handle_heartbeat(node, message, confirmed)
        else:
            for group, leader, replica, term in message.confirmed:
                self._contact(node, group, replica, leader, term)
            self.heartbeats.handle_answer(node, message)

    def _contact(self, node: NodeId, group: GroupId, peer: ReplicaId, replica: ReplicaId, term: int) -> bool:
        handle = self._groups.get(group)
        return handle is not None and handle.replica == replica and handle.contact(node, peer, term)

    def connection(self, node: NodeId, *, closed: bool) -> None:
        with self._scope as running:
            if not running:
                return
            self.fitness.connection(node, closed=closed)
            for handle in self._groups.values():
                handle.connection(node, closed=closed)

    def tick(self) -> int:
        """Advance the timers, and return the milliseconds until the next call is due, unless `tick_soon` is called."""
        self._steady = False
        now_ms = self._clock.now_ms()
        elapsed_ms, self._ticked_ms = now_ms - self._ticked_ms, now_ms
        with self._scope as running:
            if running:
                self._pass(elapsed_ms, now_ms)
        options = self._options
        self._steady = not self._owed_ms and all(handle.timer.steady for handle in self._awake.values())
        if not self._steady:
            return options.tick_ms
        return max(options.tick_ms, min(self.heartbeats.due_in_ms, options.stall_ms // 3))

    def _pass(self, elapsed_ms: int, now_ms: int) -> None:
        timeout_ms = self._options.raft.election_timeout_ms
        if self._writer.tick(min(elapsed_ms, timeout_ms), outrun=self._outrun):
            for handle in self._groups.values():
                handle.storage(stalled=self.fitness.steps_down)
        owed_ms, self._owed_ms = self._owed_ms, 0
        if elapsed_ms > self._options.stall_ms and not owed_ms:
            self.fitness.note_pause(elapsed_ms)
            # The process was paused, so messages may be waiting in the sockets. Postpone counting the lost time until
            # the next tick, so that the messages are read before any follower starts an election.
            self.stalls += 1
            self._owed_ms = min(elapsed_ms, timeout_ms)
            for handle in self._groups.values():
                handle.timer.note_stall()
            self.heartbeats.note_stall()
            return
        beat = self.heartbeats.tick(min(elapsed_ms, timeout_ms), owed_ms=owed_ms)
        for handle in list(self._awake.values()):
            if beat or owed_ms or not handle.timer.steady:
                handle.tick(now_ms, paused_ms=owed_ms, beat=beat)
        if beat:
            self._process_ready_groups()  # A leader that has just stepped down must not claim its term.
            self.heartbeats.claim(one for handle in self._awake.values() for one in handle.leaderships())
        self._apply_policies(elapsed_ms, now_ms)
        self._services.share.tick(elapsed_ms)
        self._note_congestion()

    def _note_congestion(self) -> None:
        """Sum the committed entries that wait to be applied. Only an event can give a group such entries."""
        total = 0
        for group, handle in list(self._unapplied.items()):
            if handle.core is not None and (size := handle.core.unapplied_bytes()):
                total += size
            else:
                del self._unapplied[group]
        self._services.applying.congested = total > self._options.applying_bytes_max

    def _apply_policies(self, elapsed_ms: int, now_ms: int) -> None:
        if elapsed_ms > self._options.stall_ms:
            # The previous tick was late too. Under a tight CPU quota all are, and the node must still judge itself.
            counted_ms = min(elapsed_ms, self._periods.report_ms)
            if counted_ms < elapsed_ms:
                self.fitness.note_pause(elapsed_ms - counted_ms)
            elapsed_ms = counted_ms
        self._preference.tick(now_ms)
        self._unsampled_ms += elapsed_ms
        if self._unsampled_ms >= self._periods.sample_ms or self._pacing.active:
            sampled = self.followers.sample(self._unsampled_ms, now_ms)
            self._unjudged_ms += self._unsampled_ms
            self._unsampled_ms = 0
            if self._unjudged_ms >= self._periods.sample_ms:  # Only pacing needs a sample at every tick.
                self.fitness.update(self._unjudged_ms, now_ms)
                self._unjudged_ms = 0
            if sampled:
                self._pacing.update(now_ms)
        self.budget.tick(now_ms)

    def _outrun(self) -> bool:
        """Return whether any group has committed entries without this node's disk."""
        statuses = (handle.core.status() for handle in self._awake.values() if handle.core is not None)
        return any(status.commit_index > status.flushed_index for status in statuses)

    # --- performing pending work ------------------------------------------------------------------------------------

    def _queue(self, node: NodeId, channel: Channel, envelope: Envelope) -> None:
        self._outbox.setdefault((node, channel), []).append(envelope)

    def _process_ready(self) -> None:
        """Finish an event. Writes and messages come first, because disks and peers then work during the applying."""
        heartbeats, loop_bytes = self.heartbeats, self._options.loop_apply_bytes
        while True:
            if self._dirty:
                self._process_ready_groups()
            if heartbeats.beating or heartbeats.owing:
                self._pack_heartbeats()
            outbox, self._outbox = self._outbox, {}
            for (node, channel), envelopes in outbox.items():
                self._transport.send(node, channel, envelopes)
            committed, self._committed = self._committed, []
            for handle in committed:
                loop_bytes = handle.apply_committed(loop_bytes)
            if not (self._dirty or self._outbox):
                return

    def _pack_heartbeats(self) -> None:
        """Add the node heartbeats and responses that are due to the outbox. They absorb those of the groups."""
        nodes = [node for node, channel in self._outbox if channel is Channel.CONTROL]
        for node in dict.fromkeys([*nodes, *self.heartbeats.due()]):
            if envelopes := self.heartbeats.packed(node, self._outbox.get((node, Channel.CONTROL), ())):
                self._outbox[node, Channel.CONTROL] = envelopes
        self.heartbeats.sent()

    def _process_ready_groups(self) -> None:
        while self._dirty:
            group = next(iter(self._dirty))
            del self._dirty[group]
            if (handle := self._groups.get(group)) is None:
                continue
            self._unapplied[group] = handle
            handle.process_ready()
            if handle.committed:
                self._committed.append(handle)
            if handle.asleep is not None or group in self._sleeping:
                self._follow_sleep(group, handle)
            if self._steady and not handle.timer.steady and group in self._awake:
                self._steady = False
                self.tick_soon()

    # --- quiescent (sleeping) groups --------------------------------------------------------------------------------

    def _wake(self, group: GroupId) -> None:
        handle = self._groups.get(group)
        if handle is not None:
            handle.wake()

    def _follow_sleep(self, group: GroupId, handle: GroupHandle) -> None:
        """Bring `heartbeats` and the set of ticking groups up to date with whether this group is asleep."""
        if self._groups.get(group) is not handle:
            return
        if handle.needs_ticks:
            self._awake[group] = handle
        else:
            self._awake.pop(group, None)
        known, asleep = self._sleeping.get(group), handle.asleep
        if asleep is None:
            if known is not None:
                self._woke(group)
        elif known is None or known[0] != asleep:
            self._woke(group)
            self._slept(group, handle, asleep)

    def _slept(self, group: GroupId, handle: GroupHandle, asleep: tuple[bool, ReplicaId, int, int]) -> None:
        leads, leader, term, commit = asleep
        nodes = {replica: node for replica, node in handle.elsewhere.items() if node}
        for replica, node in nodes.items():
            if leads:
                self.heartbeats.watch(node, AsleepRow(group, leader, replica, term, commit), led=True)
            elif replica == leader:
                self.heartbeats.watch(node, AsleepRow(group, leader, handle.replica, term, commit), led=False)
        self._sleeping[group] = (asleep, tuple(nodes.values()))

    def _woke(self, group: GroupId) -> None:
        found = self._sleeping.pop(group, None)
        if found is not None:
            for node in found[1]:
                self.heartbeats.unwatch(node, group)

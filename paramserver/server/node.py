"""Runs a real server: provides threads, files and sockets for the components in `assembly.py`.

This module defines the order in which components start and stop. This node starts no Raft group until every cluster
member knows the uuid of its data directory. One event loop serves all requests. Disk I/O, summing and applying run on
their own threads. `process.py` handles signals and exit codes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import grpc.aio

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.runtime import NodeRuntime
from paramserver.consensus.runtime.interface import APPLY_THREAD, PRIORITY_APPLY_THREAD
from paramserver.consensus.runtime.policies.disk_budget import volume_bytes_min
from paramserver.consensus.runtime.services import FILES_THREAD, LOADS_THREAD
from paramserver.consensus.runtime.threads.doorbell import Doorbell
from paramserver.consensus.runtime.threads.flush_queue import DeferredSync
from paramserver.consensus.runtime.threads.log_writer import ThreadLogWriter
from paramserver.consensus.runtime.threads.mailbox import Mailbox
from paramserver.consensus.runtime.threads.ticker import MonotonicClock, Ticker
from paramserver.consensus.runtime.threads.workers import NamedThreads
from paramserver.consensus.storage import clean_shutdown
from paramserver.consensus.transport.errors import FolderOutdated, FolderReplaced, IntroductionRefused
from paramserver.consensus.transport.nodes import NodeTransport
from paramserver.consensus.transport.options import TransportOptions
from paramserver.logs import end_process
from paramserver.model.spec import ModelSpec
from paramserver.net.channels import open_async_channel
from paramserver.net.identity import checker
from paramserver.server import assembly, file_limit, memory, node_addresses, supervisor
from paramserver.server.alarms import Alarms
from paramserver.server.catalogue.bootstrap import data_groups, layout
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.healing import REBUILD_AFTER_S
from paramserver.server.catalogue.state import NodeRecord
from paramserver.server.config import REPLICATED, NodeConfig
from paramserver.server.directory import save as save_directory
from paramserver.server.disk import Disk
from paramserver.server.fault_injection.control import Injection
from paramserver.server.features import (
    CLOSED_CLUSTERS,
    GROUPS,
    LOCKS,
    NAMED_TABLES,
    REVISED_TABLES,
    STRIPES,
    TABLE_UNDO,
    VERDICTS,
    announcement,
    needed,
)
from paramserver.server.graceful_stop import hand_over
from paramserver.server.growth import met_existing_cluster
from paramserver.server.idle_connections import IdleConnections
from paramserver.server.known_answers import check_arithmetic, known_answers
from paramserver.server.observe.contribution import Contribution
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.disk_space import DiskSpace
from paramserver.server.observe.fault_alarms import FaultAlarms
from paramserver.server.observe.incidents import Incidents
from paramserver.server.observe.lag import LoopLag
from paramserver.server.observe.metrics import Metrics
from paramserver.server.observe.process import LoopTimes, resident_bytes, version
from paramserver.server.observe.resource_usage import ResourceUsage
from paramserver.server.observe.steps import StepFigures
from paramserver.server.observe.watchers import Watchers
from paramserver.server.preemption import follow_load
from paramserver.server.recovery import RecoveryMeter
from paramserver.server.rpc.admin import ServerInfo, StatusSources
from paramserver.server.rpc.admission import Admission
from paramserver.server.rpc.calls import MethodHandlers
from paramserver.server.rpc.connections import Connection
from paramserver.server.rpc.lane_server import LaneListener
from paramserver.server.rpc.limits import Limits
from paramserver.server.rpc.service_table import ServiceTable
from paramserver.server.rpc.unary_client import UnaryClient
from paramserver.server.security import expiry
from paramserver.server.security.sockets import SocketSecurity
from paramserver.server.security.tokens import Tokens
from paramserver.server.shard.leader.proposer import SUM_THREAD
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.tables.alarms import full_tables
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.server.start_errors import CannotStart, cannot_bind

log = logging.getLogger("paramserver")

STOP_GRACE_S = 0.3
"""How long calls in progress may continue during a clean stop."""
COMPARE_S = 1.0
"""The interval between the periodic checks that compare the replicas' states. `LeaderOptions.scrub_period_ms`
determines how many blocks each check covers.
"""
CONNECT_CHECK_MS = 5
CONNECT_MS = 500
"""How long a starting node waits for connections to its peers before it continues without them."""
UNBOUNDED = 1 << 31
REMIND_S = 10.0
"""The interval at which a node logs that it is waiting to be admitted."""


class Node:
    """All components of one server, on one event loop."""

    def __init__(
        self,
        config: NodeConfig,
        disk: Disk,
        server: grpc.aio.Server,
        transport_options: TransportOptions,
        loop: asyncio.AbstractEventLoop,
        injection: Injection | None = None,
        sockets: SocketSecurity | None = None,
        tokens: Tokens | None = None,
        *,
        recovery: RecoveryMeter,
        services: ServiceTable,
    ) -> None:
        self._recovery = recovery
        self._services = services
        sockets = sockets or SocketSecurity(None)
        self._certificates = sockets.certificates
        tokens = tokens or Tokens()
        self._wall = tokens.wall
        self._open_channel = open_channel = partial(open_async_channel, certificates=sockets.certificates)
        self._config = config
        self._injection = injection
        self._disk = disk
        self._server = server
        self._cluster = disk.identity.cluster
        self._counters = Counters()
        self._deleted = asyncio.Event()
        self._lag = LoopLag()
        self._steps = StepFigures(time.monotonic)
        self._incidents = Incidents(config.node, time.monotonic)
        self._state = "is starting: it waits for the other members"
        """The reason why this node is not ready, or "" while it serves."""
        self._clock = MonotonicClock()
        self._tasks: list[asyncio.Task[None]] = []
        self._mailbox = mailbox = Mailbox(Doorbell(loop))
        self._writer = ThreadLogWriter(
            disk.wal,
            mailbox.post,
            flush_bytes_max=config.wal_options().flush_bytes_max,
            deferred_sync=DeferredSync() if config.durability == REPLICATED else None,
            failed=partial(clean_shutdown.record_failure, disk.filesystem, config.data_dir),
            fatal=end_process,
        )
        self._threads = NamedThreads(
            mailbox.post,
            at_start=_check_thread,
            names=(APPLY_THREAD, PRIORITY_APPLY_THREAD, SUM_THREAD, FILES_THREAD, LOADS_THREAD),
            leave=partial(mailbox.post, wake=False),
            fatal=end_process,
        )
        self._transport = NodeTransport(
            folder=disk.identity,
            incarnation=disk.recovery.incarnation,
            addresses={**config.members, config.node: config.address},
            open_channel=open_channel,
            options=transport_options,
            known_answers=announcement(known_answers(), start_closed=config.start_closed),
            durability=config.durability,
            dial=config.dial,
            peer_listen=config.peer_bind,
            security=sockets,
            post=mailbox.post,
        )
        options = config.runtime_options()
        self._loop_times = LoopTimes()
        self._memory_capacity = memory.capacity()
        self._runtime = NodeRuntime(
            node=config.node,
            recovery=disk.recovery,
            writer=self._writer,
            snapshots=disk.snapshots,
            threads=self._threads,
            transport=self._transport,
            clock=self._clock,
            random=lambda _: random.Random(os.urandom(16)),
            options=options,
            fatal=end_process,
            cpu_times=self._loop_times.read_ms,
            exchanges_reports=lambda node: self._transport.introductions.supports(node, VERDICTS),
        )
        mailbox.batch_scope = self._runtime.event_scope
        self._ticker = Ticker(self._runtime, tick_ms=options.tick_ms, read_rest=mailbox.read_rest)
        limits = config.limits()
        limits = replace(limits, connections_max=file_limit.for_clients(limits.connections_max))
        secure = sockets.accepted_lane if sockets.certificates is not None else None
        self._lane_listener = LaneListener(
            lanes_max=file_limit.for_lanes(limits.streams_max),
            stall_ms=limits.reader_timeout_ms,
            counters=self._counters,
            secure=secure if self._injection is None else self._injection.lanes.around(secure),
        )
        self._unary = UnaryClient(config.dial, named=disk.named, patience=config.patience, open_channel=open_channel)
        introductions = self._transport.introductions
        self._fault_alarms = FaultAlarms(config.data_dir, self._runtime.fitness.formed_here, self._missing_bytes)
        self._usage = ResourceUsage(
            self._runtime, lambda: self._groups.addresses.keys() - {config.node}, lambda: self._transport.connected
        )
        self._parts = assembly.Assembly(
            identity=ServerInfo(
                node=config.node,
                address=config.address,
                cluster=self._cluster,
                node_uuid=disk.identity.uuid,
                incarnation=disk.recovery.incarnation,
                version=version(),
                durability=config.durability,
                zone=config.zone,
                protocol=config.protocol,
                memory_capacity=self._memory_capacity,
            ),
            catalogue=CatalogueMachine(data_groups(config.members, config.groups)),
            execution=assembly.Execution(
                runtime=self._runtime, threads=self._threads, now_ms=self._clock.now_ms, wall=tokens.wall
            ),
            storage=assembly.Storage(
                directory=disk.identity,
                save=lambda directory: save_directory(disk.filesystem, config.data_dir, directory),
                run_blocking=asyncio.to_thread,
                on_addresses_recorded=lambda: disk.identity.take_up(disk.listed),
                scratch=Path(config.data_dir),
            ),
            network=assembly.Network(
                addresses={**config.members, config.node: config.address},
                peers=self._transport,
                unary=self._unary,
                members=self._members,
                reported_addresses=lambda: node_addresses.told(
                    disk.identity, config.address, introductions, self._parts.groups
                ),
                nodes_without=introductions.lacking,
                lane_listener=self._lane_listener,
                send_message=mailbox.post,
                tls=self._certificates is not None,
            ),
            observers=assembly.Observers(
                counters=self._counters,
                on_alarm=self._on_alarm,
                on_leading=lambda group, term: log.info("this node leads group %d in term %d", group, term),
                on_tokens=tokens.told,
                on_replica_deleted=self._deleted.set,
                steps=self._steps,
                status=StatusSources(
                    alarms=self._alarm_lines,
                    gauges=self._gauges,
                    disk_full=self._writer.full,
                    recovered_bytes=lambda: recovery.read_bytes + self._runtime.recovered.total(),
                    pace=self._usage.now,
                    add_page_fields=lambda status: self._contribution.add(status),
                ),
            ),
            options=assembly.Options(
                layout=layout(config.members, config.groups),
                lease_ms=config.lease_ms,
                leader=config.leader_options(),
                limits=limits,
                heal_after_s=config.heal_after,
                start_closed=config.start_closed,
            ),
        )
        self._contribution = Contribution(
            groups=self._parts.groups,
            shards=self._parts.shards_here,
            catalogue=lambda: self._parts.catalogue.models.values(),
            gauges=self._gauges,
            load=self._parts.load,
            steps=self._steps,
            incidents=self._incidents,
            now_s=time.monotonic,
        )
        self._groups, self._hosting = self._parts.groups, self._parts.hosting
        self._groups.moved = dict(disk.moved)
        introductions.on_address = self._groups.adopt_reported_address
        introductions.in_use = self._in_use
        self._alarms = Alarms(
            config=config,
            groups=self._groups,
            introductions=introductions,
            removed=lambda: self._hosting.removed,
            others=self._complaints,
        )
        self._admission = Admission(limits, self._parts.busy)
        self._register_services(limits)
        self._watchers = self._for_watchers() if config.metrics_listen else None

    # --- starting and stopping

    async def start(self, stop: asyncio.Event) -> None:
        """Start the node. Return once it serves, or earlier if `stop` is set. Raises `CannotStart`."""
        if self._disk.directory is not None:
            if self._disk.directory.tokens and self._certificates is None:
                raise CannotStart("this cluster has access tokens, so its servers need certificates: set --tls-cert")
            await self._hosting.remember(self._disk.directory)
            if self._hosting.removed:
                raise CannotStart(self._was_removed())
        if self._watchers is not None:
            await self._watchers.start()
        if self._certificates is not None:
            self._tasks.append(self._wall.follow(self._peer_addresses, self._open_channel))
        self._recovery.starting = False
        await asyncio.to_thread(self._usage.measure_volume)  # A move to this node is checked against its first status.
        await self._server.start()
        if not self._parts.waiting:
            self._transport.start()
        self._tasks.append(asyncio.create_task(self._lag.run(), name="loop lag"))
        self._tasks.append(asyncio.create_task(self._compare_states(), name="comparing states"))
        self._tasks.append(asyncio.create_task(self._usage.follow_volume(), name="volume size"))
        self._tasks.append(asyncio.create_task(self._files.run(), name="open files"))
        self._tasks.append(asyncio.create_task(self._idle_connections.run(), name="idle connections"))
        self._tasks.append(asyncio.create_task(memory.return_after(self._deleted), name="returning memory"))
        self._tasks.append(asyncio.create_task(follow_load(self._runtime.queued_entries_max), name="preemption"))
        introduced = asyncio.create_task(self._introduced())
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait({introduced, stopped}, return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if not introduced.done():
            introduced.cancel()
            return
        introduced.result()
        await self._peers_connected()
        try:
            self._transport.check_folder()
        except FolderOutdated as error:
            raise CannotStart(str(error)) from None
        self._hosting.begin()
        self._runtime.start()
        self._ticker.start()
        self._state = ""
        address = self._config.address
        supervisor.tell("READY=1", f"STATUS=node {self._config.node} serves at {address}")
        print(f"ready node={self._config.node} address={address} cluster={self._cluster.hex()}", flush=True)

    def _was_removed(self) -> str:
        config, uuid = self._config, self._disk.identity.uuid.hex()
        return (
            f"node {config.node} was removed from the cluster, and its data directory {uuid} is permanently "
            f"excluded; to bring the node back, start it with an empty directory and --join {config.address}, then "
            f"run: paramserver node add {config.node}={config.address} --servers ..."
        )

    async def _compare_states(self) -> None:
        """Periodically sample statistics and tick each shard leader, so that idle replicas are compared too."""
        while True:
            await asyncio.sleep(COMPARE_S)
            self._parts.load.sample(self._clock.now_ms() / 1000)
            self._contribution.sample()
            self._usage.sample()
            self._fault_alarms.log_changes()
            self._incidents.record_changes(self._transport.connected, self._parts.board.leaderships)
            for leader in tuple(self._parts.shards.values()):
                leader.tick(self._clock.now_ms())

    async def serve(self, stop: asyncio.Event) -> None:
        """Run until `stop` is set.

        A member that was unreachable at startup may connect later, and report that it has seen a newer state of this
        node's data directory. The directory is then outdated, and this node must not participate in the cluster, so the
        method raises `CannotStart`.
        """
        stopped = asyncio.create_task(stop.wait())
        outdated = asyncio.create_task(self._transport.outdated())
        await asyncio.wait({stopped, outdated}, return_when=asyncio.FIRST_COMPLETED)
        for task in (stopped, outdated):
            task.cancel()
        if outdated.done() and not stop.is_set():
            raise CannotStart(str(outdated.result()))

    async def _peers_connected(self) -> None:
        """Wait briefly for connections to the peers.

        Without this wait, the node could start its first election before it can reach any peer. That election would
        fail, and the next attempt would be delayed. The group's preferred leader could then lose to another node.
        """
        peers = set(self._groups.addresses) - {self._config.node}
        for _ in range(CONNECT_MS // CONNECT_CHECK_MS):
            if peers <= self._transport.connected:
                return
            await asyncio.sleep(CONNECT_CHECK_MS / 1000)

    async def stop(self) -> None:
        """Transfer leaderships, reject waiting requests, and close the log. Acknowledged writes are already durable."""
        log.info("stopping")
        supervisor.tell("STOPPING=1")
        self._state = "is stopping"
        await hand_over(
            self._runtime.groups,
            self._transport.connected,
            self._groups.nodes,
            self._config.patience,
            self._runtime.fitness.verdict_of,
        )
        self._runtime.stop()
        for task in self._tasks:
            task.cancel()
        self._lane_listener.close()
        if self._watchers is not None:
            self._watchers.close()
        await self._server.stop(STOP_GRACE_S)
        # Stop the ticker only after the gRPC server. A stream that is closing may be waiting for an item in the
        # mailbox, and some items are delivered only by a tick.
        self._ticker.stop()
        self._loop_times.close()
        await self._transport.close()
        await self._unary.close()
        loop = asyncio.get_running_loop()
        if await loop.run_in_executor(None, self._writer.close):
            await loop.run_in_executor(None, clean_shutdown.record, self._disk.filesystem, self._config.data_dir)
        await loop.run_in_executor(None, self._threads.close)
        log.info("stopped")

    async def _introduced(self) -> None:
        def waiting(missing: list[NodeId]) -> None:
            names = ", ".join(f"node {node} ({self._config.members[node]})" for node in missing)
            log.info("new data directory: all members must be up for the first start; waiting for %s", names)

        if self._parts.waiting:
            await self._admitted()
            self._transport.start()
            return
        try:
            await self._transport.introduced(waiting)
        except FolderReplaced as error:
            if met_existing_cluster(self._config, str(error)):
                raise CannotStart(str(error)) from None
            # The other nodes have recorded a different data directory for this node. The node may join with its new
            # directory, but it must start without replicas. Mark it as a joining node on disk before it can be
            # admitted.
            log.error("%s", error)
            await asyncio.to_thread(self._disk.identity.join)
            await self._admitted()
        except IntroductionRefused as error:
            raise CannotStart(str(error)) from None

    async def _admitted(self) -> None:
        """Wait until the metadata group admits this node.

        A node needs admission if its data directory was not part of the cluster when the cluster was created.
        """
        config = self._config
        what = f"replace {config.node}" if config.node in config.members else "add"
        others = ",".join(address for node, address in sorted(config.members.items()) if node != config.node)
        command = f"paramserver node {what} {config.node}={config.address} --servers {others}"
        remedy = f"run: {command}"
        if config.heal_after and not config.join:
            delay_s = min(REBUILD_AFTER_S, config.heal_after)
            remedy = f"healing rebuilds this node after {delay_s:g} s, or paramserver status reports why it waits"
        while not self._hosting.admitted.is_set():
            log.warning("waiting to be admitted to the cluster; %s", remedy)
            try:
                async with asyncio.timeout(REMIND_S):
                    await self._hosting.admitted.wait()
            except TimeoutError:
                continue
        log.info("admitted to the cluster")

    def _on_alarm(self, line: str) -> None:
        log.error("alarm: %s", line)
        self._incidents.add(line)

    def _missing_bytes(self, node: NodeId) -> int:
        """Return how far a node's volume is below its minimum size, or 0 if that is unknown."""
        volume_bytes = self._runtime.budget.volume_bytes
        if node != self._config.node or not volume_bytes:
            return 0
        state_bytes = sum(one.machine.size_bytes() for one in self._groups.hosted.values())
        return max(0, volume_bytes_min(state_bytes, self._config.segment_bytes) - volume_bytes)

    def _alarm_lines(self) -> list[str]:
        return [*self._fault_alarms.lines(), *self._alarms.lines()]

    def _complaints(self) -> Iterator[str]:
        """Yield the alarms of the components that `Alarms` does not inspect itself."""
        if self._injection is not None:
            yield self._injection.alarm()
        yield from self._files.alarms()
        states = [one.machine.size_bytes() for one in self._groups.hosted.values()]
        yield from memory.recovery_alarms(self._config, states, self._memory_capacity)
        yield from expiry.alarms(self._certificates)
        yield from self._wall.alarms()
        for leader in self._parts.shards.values():
            yield from leader.alarms
        yield from full_tables(self._parts.shards_here())
        yield from self._parts.catalogue_leader.troubles()

    def _peer_addresses(self) -> list[str]:
        """Return the addresses at which this node dials the other nodes."""
        addresses = [address for node, address in self._groups.addresses.items() if node != self._config.node]
        return [self._config.dial.get(address, address) for address in addresses]

    def _members(self) -> dict[NodeId, NodeRecord]:
        """Return the nodes whose data directories this node knows."""
        uuids = {**self._disk.identity.peers, self._config.node: self._disk.identity.uuid}
        addresses = self._groups.addresses
        return {node: NodeRecord(node, addresses[node], uuid) for node, uuid in uuids.items() if node in addresses}

    # --- services

    def _register_services(self, limits: Limits) -> None:
        config = self._config
        try:
            self._lane_listener.listen(config.lane_bind)
        except OSError as error:
            raise cannot_bind(config.lane_bind, error.strerror or str(error)) from None
        check = checker(self._disk.cluster, config.address)
        clients = MethodHandlers(self._counters, self._admission, part_ms=limits.reader_timeout_ms, check=check)
        others = Admission(Limits(connections_max=UNBOUNDED, calls_max=UNBOUNDED))
        port = int(config.bind.rpartition(":")[2])

        def served() -> set[Connection]:
            return self._admission.served | others.served

        self._files = file_limit.OpenFiles(node=config.node, port=port, served=served)
        self._idle_connections = IdleConnections(
            port=port, share=limits.share(limits.connections_max), served=served, counters=self._counters
        )
        self._counters.include("loop_lag_", self._lag.counts)
        self._counters.include("peers_dropped_", lambda: self._transport.dropped)
        self._counters.include("messages_dropped_", lambda: self._runtime.dropped)
        self._counters.include("wal_", lambda: {"syncs": self._writer.syncs})
        try:
            self._transport.listen()
        except OSError as error:
            raise cannot_bind(config.peer_bind, error.strerror or str(error)) from None
        self._services.add(
            self._transport.service.handlers(),
            *self._parts.handlers(clients, MethodHandlers(self._counters, others, check=check)),
        )

    def _for_watchers(self) -> Watchers:
        parts, config = self._parts, self._config
        disk = DiskSpace(config.data_dir, log="wal", snapshots="snapshots")
        try:
            metrics = Metrics(
                status=parts.admin.status,
                counters=self._counters.all,
                gauges=self._gauges,
                shards=parts.shards_here,
                leaderships=parts.board.leaderships,
                load=parts.load,
                steps=self._steps,
                disk=disk,
                catalogue=lambda: parts.catalogue.models.values(),
                groups=self._groups.layout,
                nodes=self._groups.addresses,
                healing=parts.catalogue_leader.healing_state,
                closed=lambda: parts.catalogue.closed,
            )
            return Watchers(
                config.metrics_listen,
                groups=self._groups,
                unary=self._unary,
                status=parts.admin.status,
                unready=lambda: self._state,
                connected=lambda: self._transport.connected,
                metrics=metrics,
                disk=disk,
                names=config.host_names,
            )
        except OSError as error:
            raise CannotStart(
                f"cannot bind {config.metrics_listen} for --metrics-listen: {error.strerror or error}; stop the "
                "process that uses the port (see ss -ltnp), or choose another port"
            ) from None
        except ImportError:
            raise CannotStart(
                "--metrics-listen needs the package prometheus_client: pip install prometheus_client"
            ) from None

    def _gauges(self) -> dict[str, float]:
        data, admission, sums = self._parts.data, self._admission, self._parts.sum_window
        streams = data.streams.taken + data.initial_streams.taken
        bound = self.memory(streams=streams, calls=admission.calls, connections=admission.connections)
        return {
            **self._lag.gauges(),
            "control_lag_ms_max": self._ticker.lag_ms_max,
            **data.gauges(),
            "watchers": len(self._parts.board),
            "calls": admission.calls,
            "lanes": self._lane_listener.open,
            "connections": admission.connections,
            "retry_after_ms": self._parts.busy.retry_after_ms,
            "sums_bytes": sums.bytes,
            "sums_bytes_most": sums.bytes_most,
            "memory_bytes": resident_bytes(os.getpid()),
            "memory_bytes_bound": sum(bound.values()),
        }

    def _in_use(self) -> set[str]:
        """Return the features that this node's state uses, and that every other node must therefore support."""
        shards = self._parts.shards_here()
        names = {name for shard in shards for name in needed(shard.info.create.spec)}
        if self._parts.catalogue.locks.last_token:
            names.add(LOCKS)
        is_founding = not self._disk.identity.activated and not self._disk.identity.joined
        if self._parts.catalogue.closed or (self._config.start_closed and is_founding):
            names.add(CLOSED_CLUSTERS)
        names |= {REVISED_TABLES for shard in shards if shard.info.create.revised}
        names |= {NAMED_TABLES for shard in shards if shard.info.create.edits}
        names |= {TABLE_UNDO for shard in shards if isinstance(shard, TableShard) and shard.undo_in_snapshot}
        if any(shard.info.create.stride for shard in shards):
            names.add(STRIPES)
        return names | {GROUPS for shard in shards if shard.extended}

    def _specs(self) -> list[ModelSpec]:
        """Return the model spec of each shard on this node."""
        machines = [one.machine for one in self._groups.hosted.values()]
        shards = [list(machine.shards.values()) for machine in machines if isinstance(machine, ShardMachine)]
        return [shard.info.create.spec for some in shards for shard in some]

    def memory(self, *, streams: int, calls: int, connections: int) -> dict[str, int]:
        """Return each term of the current limit on this node's memory (docs/operate/limits.md)."""
        hosted, specs = [one.machine for one in self._groups.hosted.values()], self._specs()
        return memory.bound(
            self._config,
            states=[machine.size_bytes() for machine in hosted],
            staged=sum(shard.staged_bytes_max() for shard in self._parts.shards_here()),
            groups=len(hosted),
            shards=len(specs),
            ranks=max((spec.ranks for spec in specs), default=0),
            block_bytes=max((spec.block_bytes for spec in specs), default=0),
            peers=len(self._groups.addresses) - 1,
            streams=streams,
            calls=calls,
            connections=connections,
        )


def _check_thread(thread: str) -> None:
    if thread in (APPLY_THREAD, SUM_THREAD):
        check_arithmetic()

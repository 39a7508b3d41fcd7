"""Runs a real server: provides threads, files and sockets for the components in `assembly.py`.

This module defines the order in which components start and stop. `membership/` decides when the replicas may start. One
event loop serves all requests. Disk I/O, summing and applying run on their own threads. `process.py` handles signals
and exit codes.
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
from paramserver.consensus.transport.nodes import NodeTransport
from paramserver.consensus.transport.options import TransportOptions
from paramserver.logs import end_process
from paramserver.model.spec import ModelSpec
from paramserver.net.channels import open_async_channel
from paramserver.net.identity import checker
from paramserver.server import assembly, file_limit, memory, supervisor
from paramserver.server.alarms import Alarms
from paramserver.server.calls.admission import Admission
from paramserver.server.calls.connections import Connection
from paramserver.server.calls.handlers import MethodHandlers
from paramserver.server.calls.limits import Limits
from paramserver.server.calls.service_table import ServiceTable
from paramserver.server.catalogue.bootstrap import data_groups, layout
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.config import REPLICATED, NodeConfig
from paramserver.server.disk import Disk
from paramserver.server.fault_injection.control import Injection
from paramserver.server.features import announcement
from paramserver.server.graceful_stop import hand_over, until_stopped
from paramserver.server.idle_connections import IdleConnections
from paramserver.server.known_answers import check_arithmetic, known_answers
from paramserver.server.lanes.listener import LaneListener
from paramserver.server.membership.application import Surroundings
from paramserver.server.membership.member import Member
from paramserver.server.observe.alarm_history import AlarmHistory, about_maintenance
from paramserver.server.observe.contribution import Contribution
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.disk_space import DiskSpace
from paramserver.server.observe.fault_alarms import FaultAlarms
from paramserver.server.observe.incidents import Incidents
from paramserver.server.observe.lag import LoopLag
from paramserver.server.observe.metrics import Metrics
from paramserver.server.observe.process import LoopTimes, resident_bytes, version
from paramserver.server.observe.readiness import Readiness
from paramserver.server.observe.resource_usage import ResourceUsage
from paramserver.server.observe.steps import StepFigures
from paramserver.server.observe.watchers import Watchers
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.server.preemption import follow_load
from paramserver.server.recovery import RecoveryMeter
from paramserver.server.rpc.admin import ServerInfo, StatusSources
from paramserver.server.rpc.health import HealthService
from paramserver.server.rpc.reflection import reflection_handlers
from paramserver.server.security import expiry
from paramserver.server.security.sockets import SocketSecurity
from paramserver.server.security.tokens import Tokens
from paramserver.server.shard.leader.proposer import SUM_THREAD
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.tables.alarms import full_tables, overflows
from paramserver.server.start_errors import CannotStart, cannot_bind

log = logging.getLogger("paramserver")

STOP_GRACE_S = 0.3
"""How long calls in progress may continue during a clean stop."""
ALARMS_S = 1.0
"""The interval between the checks for alarms that have begun or ended."""
COMPARE_S = 1.0
"""The interval between the periodic checks that compare the replicas' states. `LeaderOptions.scrub_period_ms`
determines how many blocks each check covers.
"""
UNBOUNDED = 1 << 31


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
        self._admits = sockets.admits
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
        features = announcement(known_answers(), start_closed=config.start_closed)
        self._transport = NodeTransport(
            folder=disk.identity,
            incarnation=disk.recovery.incarnation,
            addresses={**config.members, config.node: config.address},
            open_channel=open_channel,
            options=transport_options,
            known_answers=features,
            life=disk.life,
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
        )
        mailbox.batch_scope = self._runtime.event_scope
        self._ticker = Ticker(
            self._runtime, tick_ms=options.tick_ms, read_rest=mailbox.read_rest, on_lag=self._lag.sample
        )
        limits = config.limits()
        limits = replace(limits, connections_max=file_limit.for_clients(limits.connections_max))
        secure = sockets.accepted_lane if sockets.certificates is not None or config.same_user else None
        self._lane_listener = LaneListener(
            lanes_max=file_limit.for_lanes(limits.streams_max),
            stall_ms=limits.reader_timeout_ms,
            counters=self._counters,
            secure=secure if self._injection is None else self._injection.lanes.around(secure),
        )
        self._unary = UnaryClient(config.dial, named=disk.named, patience=config.patience, open_channel=open_channel)
        self._member = Member(
            config,
            disk,
            self._transport,
            self._unary,
            features=features,
            surroundings=Surroundings(tls_problem=sockets.explain),
            now_s=tokens.wall.now_s,
        )
        self._fault_alarms = FaultAlarms(
            config.node, config.data_dir, lambda: self._runtime.fitness.verdict, self._missing_bytes
        )
        self._usage = ResourceUsage(
            self._runtime,
            lambda: self._groups.addresses.keys() - {config.node},
            lambda: self._transport.connected,
            late_s=lambda: self._lag.late_s,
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
                machine=config.machine or _boot_id(disk),
                protocol=config.protocol,
                memory_capacity=self._memory_capacity,
                first_replicas=config.replicas,
            ),
            catalogue=CatalogueMachine(data_groups(config.members, config.groups)),
            execution=assembly.Execution(
                runtime=self._runtime,
                threads=self._threads,
                after_input=mailbox.post,
                now_ms=self._clock.now_ms,
                wall=tokens.wall,
            ),
            storage=replace(self._member.storage(), scratch=Path(config.data_dir)),
            network=replace(
                self._member.network(),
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
                first_replicas=config.replicas,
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
        self._member.attach(self._parts)
        self._alarms = Alarms(
            config=config,
            groups=self._groups,
            introductions=self._transport.introductions,
            removed=lambda: self._hosting.removed,
            others=self._complaints,
        )
        self._admission = Admission(limits, self._parts.busy)
        self._readiness = Readiness(
            self._groups, self._unary, self._parts.admin.status, lambda: self._state, lambda: self._transport.connected
        )
        self._register_services(limits)
        self._watchers = self._for_watchers() if config.metrics_listen else None

    # --- starting and stopping

    async def start(self) -> None:
        """Start everything except the replicas. Raises `CannotStart`."""
        if self._disk.directory is not None and self._disk.directory.tokens and self._certificates is None:
            raise CannotStart("this cluster has access tokens, so its servers need certificates: set --tls-cert")
        await self._member.remember()
        if self._watchers is not None:
            await self._watchers.start()
        if self._certificates is not None:
            self._tasks.append(self._wall.follow(self._peer_addresses, self._open_channel))
        self._recovery.starting = False
        await asyncio.to_thread(self._usage.measure_volume)  # A move to this node is checked against its first status.
        await self._server.start()
        self._tasks.append(asyncio.create_task(self._compare_states(), name="comparing states"))
        self._tasks.append(asyncio.create_task(self._record_alarms(), name="recording alarms"))
        self._tasks.append(asyncio.create_task(self._usage.follow_volume(), name="volume size"))
        self._tasks.append(asyncio.create_task(self._files.run(), name="open files"))
        self._tasks.append(asyncio.create_task(self._idle_connections.run(), name="idle connections"))
        self._tasks.append(asyncio.create_task(memory.return_after(self._deleted), name="returning memory"))
        self._tasks.append(asyncio.create_task(follow_load(self._runtime.queued_entries_max), name="preemption"))

    async def serve(self, stop: asyncio.Event) -> None:
        """Run until `stop` is set. Raises `CannotStart` or `Excluded` if the cluster does not accept this node."""
        await until_stopped(self._member.run(begin=self._begin, ready=self._announce), stop)

    def _begin(self) -> None:
        self._hosting.begin()
        self._runtime.start()
        self._ticker.start()

    def _announce(self) -> None:
        self._state = ""
        address = self._config.address
        supervisor.tell("READY=1", f"STATUS=node {self._config.node} serves at {address}")
        print(f"ready node={self._config.node} address={address} cluster={self._cluster.hex()}", flush=True)

    async def _compare_states(self) -> None:
        """Periodically sample statistics and tick each shard leader, so that idle replicas are compared too."""
        while True:
            await asyncio.sleep(COMPARE_S)
            self._parts.load.sample(self._clock.now_ms() / 1000)
            self._contribution.sample()
            self._parts.jobs.follow()
            self._usage.sample()
            self._fault_alarms.log_changes()
            self._incidents.record_changes(self._transport.connected, self._parts.board.leaderships)
            for leader in tuple(self._parts.shards.values()):
                leader.tick(self._clock.now_ms())

    async def _record_alarms(self) -> None:
        """Show each alarm in the page's events, and log the alarms that no component logs."""
        history = AlarmHistory(self._config.node, self._incidents)
        while True:
            await asyncio.sleep(ALARMS_S)
            history.log_changes([*self._setup_alarms(), *about_maintenance(self._parts.catalogue_leader.troubles())])
            lines = self._alarm_lines()
            added_by_on_alarm = {line for leader in self._parts.shards.values() for line in leader.alarms}
            history.add_events(line for line in lines if line not in added_by_on_alarm)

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

    def _on_alarm(self, line: str) -> None:
        log.error("alarm: %s", line)
        self._incidents.add(line)

    def _missing_bytes(self) -> int:
        """Return how far this node's volume is below its minimum size, or 0 if that is unknown."""
        volume_bytes = self._runtime.budget.volume_bytes
        if not volume_bytes:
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
        yield from self._member.alarms()
        yield from self._setup_alarms()
        for leader in self._parts.shards.values():
            yield from leader.alarms
        yield from full_tables(self._parts.shards_here())
        yield from overflows(self._parts.shards_here())
        yield from self._parts.catalogue_leader.troubles()

    def _setup_alarms(self) -> Iterator[str]:
        """Yield the alarms about this server's memory limit, certificates and clock."""
        states = [one.machine.size_bytes() for one in self._groups.hosted.values()]
        yield from memory.recovery_alarms(self._config, states, self._memory_capacity)
        yield from expiry.alarms(self._certificates)
        yield from self._wall.alarms()

    def _peer_addresses(self) -> list[str]:
        """Return the addresses at which this node dials the other nodes."""
        addresses = [address for node, address in self._groups.addresses.items() if node != self._config.node]
        return [self._config.dial.get(address, address) for address in addresses]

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
            HealthService(self._readiness.problems).handlers(clients),
            *reflection_handlers(clients),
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
                holders=self._groups.certain_holders,
                healing=parts.catalogue_leader.healing_state,
                closed=lambda: parts.catalogue.closed,
                jobs=lambda ranks: parts.jobs.jobs(ranks=ranks),
            )
            return Watchers(
                config.metrics_listen,
                groups=self._groups,
                unary=self._unary,
                status=parts.admin.status,
                readiness=self._readiness,
                metrics=metrics,
                disk=disk,
                names=config.host_names,
                admits=self._admits,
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

    def _specs(self) -> list[ModelSpec]:
        """Return the model spec of each shard on this node."""
        machines = [one.machine for one in self._groups.hosted.values()]
        shards = [list(machine.shards.values()) for machine in machines if isinstance(machine, ShardMachine)]
        return [shard.info.create.spec for some in shards for shard in some]

    def memory(self, *, streams: int, calls: int, connections: int) -> dict[str, int]:
        """Return each term of the current limit on this node's memory (docs/internals/flow-control.md)."""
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


def _boot_id(disk: Disk) -> str:
    """Return the kernel's boot ID, which all containers of a machine share, or "" if it cannot be read."""
    found = disk.filesystem.boot_id()
    return "" if found == clean_shutdown.UNKNOWN_BOOT else found


def _check_thread(thread: str) -> None:
    if thread in (APPLY_THREAD, SUM_THREAD):
        check_arithmetic()

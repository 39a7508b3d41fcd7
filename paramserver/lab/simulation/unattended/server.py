"""Runs a server's real components on a simulated machine. It takes the place of `server/process.py` and `node.py`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime import NodeRuntime
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.runtime.threads.flush_queue import DeferredSync
from paramserver.consensus.simulation.host import SimulatedHost
from paramserver.consensus.simulation.network import Network
from paramserver.consensus.simulation.schedule import MS, Scheduler, stream
from paramserver.consensus.simulation.threads import SimulatedLogWriter, SimulatedThreads
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.consensus.transport.grpc.service import PeerService
from paramserver.consensus.transport.sockets.wire import Origin
from paramserver.lab.simulation.calls import Caller, Service
from paramserver.lab.simulation.line import Hosts, Line
from paramserver.lab.simulation.unattended.loop import threadless_loop
from paramserver.lab.simulation.unattended.transport import HandshakingTransport, MachineCalls
from paramserver.net.identity import Metadata, checker
from paramserver.server import assembly
from paramserver.server.alarms import Alarms
from paramserver.server.catalogue.bootstrap import data_groups, layout
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.config import REPLICATED, NodeConfig
from paramserver.server.disk import Disk
from paramserver.server.features import VERDICTS
from paramserver.server.membership import lobby
from paramserver.server.membership.application import Surroundings
from paramserver.server.membership.member import Member
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.fault_alarms import FaultAlarms
from paramserver.server.observe.resource_usage import ResourceUsage
from paramserver.server.rpc.admin import ServerInfo, StatusSources
from paramserver.server.rpc.calls import MethodHandlers
from paramserver.server.security.clock import ClusterClock

OBSERVE_S = 1.0
TARGET_PATIENCE_S = 2.0
"""The patience of a move, scaled down like `--heal-after`."""


class Environment(Hosts, Protocol):
    """What a server needs of the simulated world."""

    seed: int
    runtime_options: RuntimeOptions

    def service(self, machine: NodeId) -> Service | None: ...
    def transport(self, machine: NodeId) -> HandshakingTransport | None: ...
    def is_silent(self, machine: NodeId) -> bool: ...
    def line(self, line: Line) -> None: ...
    def resolve(self, addresses: Sequence[str]) -> list[str]: ...
    def machine_at(self, address: str) -> NodeId: ...
    def leading(self, server: Server, group: GroupId, term: int) -> None: ...
    def alarm(self, line: str) -> None: ...


class _NoLock:
    """A simulated machine runs one process at a time."""

    def __init__(self, _directory: str) -> None: ...

    def release(self) -> None: ...


class Process:
    """One run of a machine's process, which has an event loop and serves calls."""

    service: Service

    def __init__(self, world: Environment, host: SimulatedHost) -> None:
        self._world = world
        self._host = host
        life = host.life

        def later(delay_us: int, action: Callable[[], None]) -> None:
            if host.life == life:  # A response may arrive after the process has restarted.
                host.later(delay_us, "", action)

        self.loop = threadless_loop(later, lambda: world.scheduler.now_us)
        self.random_bytes = stream(world.seed, f"bytes of machine {host.node}.{life}").randbytes
        source = stream(world.seed, f"calls of machine {host.node}.{life}")
        self._caller = Caller(
            world, f"n{host.node}", source, later=later, service=world.service, keep=world.line, find=world.machine_at
        )
        self._surroundings = Surroundings(expand=world.resolve)

    def _unary(self, named: Callable[[], Metadata] = tuple) -> MachineCalls:
        return MachineCalls(self._caller, self._host.node, self._world.is_silent, named)

    def run(self) -> Coroutine[Any, Any, None]:
        raise NotImplementedError


class Applicant(Process):
    """A server with `--join-cluster` that has no number yet."""

    def __init__(
        self,
        world: Environment,
        host: SimulatedHost,
        config: NodeConfig,
        now_s: Callable[[], float],
        features: dict[str, bytes],
    ) -> None:
        super().__init__(world, host)
        host.filesystem.mkdir(config.data_dir)
        self._lobby = lobby.Lobby(
            config,
            host.filesystem,
            self._unary(),
            self._surroundings,
            features=features,
            now_s=now_s,
            random_bytes=self.random_bytes,
        )
        self.service = Service(self.loop, self._lobby.handlers())

    async def run(self) -> None:
        await self._lobby.run()
        await asyncio.sleep(0.05)  # The last response is still on its way.


class Server(Process):
    """A server with a number. `features` is its announcement, and `memory` the bytes that it may use, or 0."""

    def __init__(
        self,
        world: Environment,
        host: SimulatedHost,
        config: NodeConfig,
        now_s: Callable[[], float],
        *,
        features: dict[str, bytes],
        memory: int,
    ) -> None:
        super().__init__(world, host)
        self.config = config
        self._now_s = now_s
        self.is_ready = False
        self.disk = disk = Disk.open(config, host.filesystem, take_lock=_NoLock, random_bytes=self.random_bytes)
        identity, incarnation, unary = disk.identity, disk.recovery.incarnation, self._unary(disk.named)
        introductions = Introductions(
            identity,
            incarnation=incarnation,
            members=disk.listed.addresses,
            known_answers=features,
            life=disk.life,
        )
        introductions.peer_port = 1
        self.transport = HandshakingTransport(
            world.network,
            host.node,
            Origin(identity.cluster, identity.node, identity.uuid, incarnation),
            introductions,
            addresses=disk.listed.addresses,
            unary=unary,
            peer_on=world.transport,
        )
        threads = self._start_runtime(world.scheduler, world.network)
        self._member = Member(
            config,
            disk,
            self.transport,
            unary,
            features=features,
            surroundings=self._surroundings,
            now_s=now_s,
            random_bytes=self.random_bytes,
        )
        counters = Counters()
        self._assemble(threads, counters, memory)
        self._member.attach(self.parts)
        calls = MethodHandlers(counters, check=checker(disk.cluster, config.address))
        peers = PeerService(introductions=introductions, dropped=Counter())
        self.service = Service(self.loop, (*self.parts.handlers(calls, calls), peers.handlers()))

    def _stream(self, name: str) -> Any:
        return stream(self._world.seed, f"{name} of machine {self._host.node}.{self._host.life}")

    def _start_runtime(self, scheduler: Scheduler, network: Network) -> SimulatedThreads:
        host, disk = self._host, self.disk
        threads = SimulatedThreads(scheduler, self._stream("threads"), lambda: network.profile, host, host.disk)
        writer = SimulatedLogWriter(
            disk.wal,
            scheduler,
            self._stream("writer"),
            lambda: network.profile,
            host,
            lag_us=lambda: host.disk_lag_us + host.disk.wait_us(),
            synced=lambda _: None,
            read_back=lambda _: None,
            deferred_sync=DeferredSync() if self.config.durability == REPLICATED else None,
        )
        self.runtime = NodeRuntime(
            node=self.config.node,
            recovery=disk.recovery,
            writer=writer,
            snapshots=disk.snapshots,
            threads=threads,
            transport=self.transport,
            clock=host.clock,
            random=lambda group: self._stream(f"raft {group}"),
            options=self._world.runtime_options,
            cpu_times=lambda: (host.cpu_running_ms, host.cpu_waiting_ms),
            exchanges_reports=lambda node: self.transport.introductions.supports(node, VERDICTS),
        )
        writer.batch_scope = self.runtime.event_scope
        self._ticks = 0
        return threads

    def _assemble(self, threads: SimulatedThreads, counters: Counters, memory: int) -> None:
        world, config, disk, runtime = self._world, self.config, self.disk, self.runtime
        self._usage = ResourceUsage(
            runtime,
            peers=lambda: self.parts.groups.addresses.keys() - {config.node},
            connected=lambda: self.transport.connected,
            times=lambda: (self.loop.time(), self._host.cpu_running_ms / 1000),
        )
        self._fault_alarms = FaultAlarms(config.data_dir, runtime.fitness.formed_here)
        self.parts: assembly.Assembly = assembly.Assembly(
            identity=ServerInfo(
                node=config.node,
                address=config.address,
                cluster=disk.identity.cluster,
                node_uuid=disk.identity.uuid,
                incarnation=disk.recovery.incarnation,
                version="simulated",
                durability=config.durability,
                zone=config.zone,
                machine=config.machine,
                protocol=config.protocol,
                memory_capacity=memory,
            ),
            catalogue=CatalogueMachine(data_groups(config.members, config.groups)),
            execution=assembly.Execution(
                runtime=runtime,
                threads=threads,
                now_ms=lambda: world.scheduler.now_us // MS,
                wall=ClusterClock(local=self._now_s),
            ),
            storage=self._member.storage(),
            network=self._member.network(),
            observers=assembly.Observers(
                counters=counters,
                on_alarm=world.alarm,
                on_leading=lambda group, term: world.leading(self, group, term),
                status=StatusSources(
                    alarms=lambda: [*self._fault_alarms.lines(), *self._alarms.lines()],
                    disk_full=runtime.disk_full,
                    pace=self._usage.now,
                ),
            ),
            options=assembly.Options(
                layout=layout(config.members, config.groups),
                lease_ms=config.lease_ms,
                leader=config.leader_options(),
                target_patience_s=TARGET_PATIENCE_S,
                heal_after_s=config.heal_after,
            ),
        )
        self._alarms = Alarms(
            config=config,
            groups=self.parts.groups,
            introductions=self.transport.introductions,
            removed=lambda: self.parts.hosting.removed,
            others=lambda: [*self._member.alarms(), *self.parts.catalogue_leader.troubles()],
        )

    async def run(self) -> None:
        """Raises `CannotStart` or `Excluded`, as a real server does."""
        await self._member.remember()
        self._observing = asyncio.create_task(self._observe(), name="observing")
        await self._member.run(begin=self._begin, ready=self._announce)

    def _begin(self) -> None:
        self.parts.hosting.begin()
        self.runtime.start()
        self._tick_later()

    def _announce(self) -> None:
        self.is_ready = True
        introductions = self.transport.introductions
        if introductions.refusals and not introductions.confirmed and not self.parts.catalogue_leader.leads:
            self._world.alarm(f"node {self.config.node} reports that it is ready, although no peer accepts it")

    def _tick_later(self, delay_ms: int = 0) -> None:
        """Schedule a tick. The earliest of the scheduled ticks cancels the others."""
        ticks = self._ticks

        def tick() -> None:
            if self._ticks == ticks:
                self._ticks += 1
                self.runtime.tick_soon = self._tick_later
                self._tick_later(self.runtime.tick())

        self._host.later((delay_ms or self._world.runtime_options.tick_ms) * MS, "", tick)

    async def _observe(self) -> None:
        """Do a real server's work of every second."""
        while True:
            self._usage.measure_volume()
            self._fault_alarms.log_changes()
            for leader in tuple(self.parts.shards.values()):
                leader.tick(self._world.scheduler.now_us // MS)
            await asyncio.sleep(OBSERVE_S)

"""Runs a server's real components on a simulated machine. It takes the place of `server/process.py` and `node.py`.

Every kind of simulation with servers uses `Server`, so all of them run the real start-up. A `node.ServerNode` or an
`unattended.machines.Machine` supervises it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from functools import cache
from typing import Any, Protocol

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime import NodeRuntime
from paramserver.consensus.runtime.interface import WorkerThreads
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.simulation.host import SimulatedHost
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.consensus.transport.grpc.service import PeerService
from paramserver.consensus.transport.sockets.wire import Origin
from paramserver.lab.simulation.calls import Caller, Service
from paramserver.lab.simulation.line import Hosts, Line
from paramserver.lab.simulation.loop import threadless_loop
from paramserver.lab.simulation.transport import HandshakingTransport, MachineCalls
from paramserver.net.identity import Metadata, checker
from paramserver.server import assembly
from paramserver.server.alarms import Alarms
from paramserver.server.calls.handlers import MethodHandlers
from paramserver.server.catalogue.bootstrap import data_groups, layout
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.config import NodeConfig
from paramserver.server.disk import Disk
from paramserver.server.features import announcement
from paramserver.server.known_answers import known_answers
from paramserver.server.membership import lobby
from paramserver.server.membership.application import Surroundings
from paramserver.server.membership.member import Member
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.fault_alarms import FaultAlarms
from paramserver.server.observe.resource_usage import ResourceUsage
from paramserver.server.rpc.admin import ServerInfo, StatusSources
from paramserver.server.security.clock import ClusterClock
from paramserver.server.shard.leader.step_metrics import StepObserver

OpenRuntime = Callable[[NodeConfig, Disk, HandshakingTransport], tuple[NodeRuntime, WorkerThreads]]
"""Creates a server's consensus runtime on its machine's simulated threads, log writer and clock."""


class Environment(Hosts, Protocol):
    """What a server needs of the simulated world."""

    seed: int
    runtime_options: RuntimeOptions
    observe_s: float
    """The interval of the work that a real server does every second, such as comparing the replicas' states."""
    target_patience_s: float
    """How long a move waits for a silent target."""

    def new_catalogue(self, groups: tuple[GroupId, ...]) -> CatalogueMachine: ...
    def service(self, machine: NodeId) -> Service | None: ...
    def transport(self, machine: NodeId) -> HandshakingTransport | None: ...
    def is_silent(self, machine: NodeId) -> bool: ...
    def line(self, line: Line) -> None: ...
    def resolve(self, addresses: Sequence[str]) -> list[str]: ...
    def machine_at(self, address: str) -> NodeId: ...
    def leading(self, server: Server, group: GroupId, term: int) -> None: ...
    def alarm(self, line: str) -> None: ...
    def fault_alarm(self, server: Server, line: str) -> None: ...


_known_answers = cache(known_answers)


def announced_features(*, start_closed: bool = False) -> dict[str, bytes]:
    """Return what a server of this release announces in its handshakes."""
    return announcement(_known_answers(), start_closed=start_closed)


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

    def start(self, ended: Callable[[Exception | None], None]) -> None:
        """Call `run`. `ended` receives its error, if any, in an event of its own after the loop's current callbacks."""

        async def supervise() -> None:
            ending: Exception | None = None
            try:
                await self.run()
            except Exception as error:
                ending = error
            self._host.later(0, "", lambda: ended(ending))

        with self.loop.running():
            self.loop.create_task(supervise(), name="main")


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
        open_runtime: OpenRuntime,
    ) -> None:
        super().__init__(world, host)
        self.config = config
        self._now_s = now_s
        self.has_begun = False
        """Whether the start-up has come far enough to start the replicas."""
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
        self.runtime, threads = open_runtime(config, disk, self.transport)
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

    def _assemble(self, threads: WorkerThreads, counters: Counters, memory: int) -> None:
        world, config, disk, runtime = self._world, self.config, self.disk, self.runtime
        self._usage = ResourceUsage(
            runtime,
            peers=lambda: self.parts.groups.addresses.keys() - {config.node},
            connected=lambda: self.transport.connected,
            times=lambda: (self.loop.time(), self._host.cpu_running_ms / 1000),
        )
        self._fault_alarms = FaultAlarms(config.node, config.data_dir, lambda: runtime.fitness.verdict)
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
                first_replicas=config.replicas,
            ),
            catalogue=world.new_catalogue(data_groups(config.members, config.groups)),
            execution=assembly.Execution(
                runtime=runtime,
                threads=threads,
                after_input=self.loop.call_soon,
                now_ms=lambda: world.scheduler.now_us // MS,
                wall=ClusterClock(local=self._now_s),
            ),
            storage=self._member.storage(),
            network=self._member.network(),
            observers=assembly.Observers(
                counters=counters,
                on_alarm=world.alarm,
                on_leading=lambda group, term: world.leading(self, group, term),
                steps=StepObserver(self.loop.time),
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
                target_patience_s=world.target_patience_s,
                heal_after_s=config.heal_after,
                start_closed=config.start_closed,
                first_replicas=config.replicas,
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
        self._host.keep_ticking(self.runtime, self._world.runtime_options.tick_ms)
        self.has_begun = True

    def _announce(self) -> None:
        self.is_ready = True
        introductions = self.transport.introductions
        if introductions.refusals and not introductions.confirmed and not self.parts.catalogue_leader.leads:
            self._world.alarm(f"node {self.config.node} reports that it is ready, although no peer accepts it")

    async def _observe(self) -> None:
        """Do a real server's work of every second."""
        while True:
            self._usage.measure_volume()
            for line in self._fault_alarms.log_changes():
                self._world.fault_alarm(self, line)
            for leader in tuple(self.parts.shards.values()):
                leader.tick(self._world.scheduler.now_us // MS)
            await asyncio.sleep(self._world.observe_s)

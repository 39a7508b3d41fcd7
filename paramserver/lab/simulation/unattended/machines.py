"""A simulated machine with a fixed address and command line, whose supervisor starts the server."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial
from typing import Protocol

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime import GroupHandle, NodeRuntime
from paramserver.consensus.runtime.threads.flush_queue import DeferredSync
from paramserver.consensus.simulation.disk import DiskLimits
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.host import SimulatedHost
from paramserver.consensus.simulation.schedule import stream
from paramserver.consensus.simulation.threads import SimulatedLogWriter, SimulatedThreads
from paramserver.consensus.simulation.trace import Trace
from paramserver.consensus.storage.errors import StorageError
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.lab.simulation.line import Lines
from paramserver.lab.simulation.server import Applicant, Environment, Process, Server, announced_features
from paramserver.lab.simulation.transport import HandshakingTransport
from paramserver.server.config import REPLICATED, NodeConfig
from paramserver.server.disk import Disk
from paramserver.server.membership import lobby
from paramserver.server.membership.set_aside import Excluded
from paramserver.server.start_errors import CannotStart

DISK = DiskLimits(volume_bytes=1 << 40, quota_bytes=1 << 40)


class Surroundings(Environment, Protocol):
    trace: Trace
    lines: Lines

    def unix_time_s(self) -> float: ...
    def started(self, machine: Machine, process: Process) -> None: ...
    def exits(self, machine: Machine, error: Exception) -> None: ...
    def sets_aside(self, machine: Machine) -> None: ...


class Machine(SimulatedHost):
    """`config` holds the server's flags. `memory` is what the server may use, or 0 for no limit."""

    def __init__(self, world: Surroundings, number: NodeId, config: NodeConfig, memory: int = 0) -> None:
        super().__init__(
            number, world.scheduler, world.network, world.trace, DISK, stream(world.seed, f"machine {number}")
        )
        self._world = world
        self.config = config
        self.memory = memory
        self.features = announced_features()
        self.process: Process | None = None
        self.has_vanished = False
        """Whether the machine is down and responds to nothing, not even with a refusal."""
        self.clock_offset_s = 0.0
        self.stopped_us = 0
        self.last_words = ""
        """Why the server exited on its own, if it has."""

    @property
    def server(self) -> Server | None:
        return self.process if isinstance(self.process, Server) else None

    @property
    def handles(self) -> dict[GroupId, GroupHandle]:
        return {} if self.server is None else dict(self.server.runtime.groups)

    def unix_time_s(self) -> float:
        return self._world.unix_time_s() + self.clock_offset_s

    def want_snapshots(self) -> None:
        for handle in self.handles.values():
            handle.want_snapshot()

    # --- starting

    def start(self, *, has_number: bool = False) -> None:
        """`has_number` continues after the lobby, which a real server does within the same process."""
        if self.running:
            return
        self._trace.add(self._name, f"starts life {self.life}")
        self.running, self.has_vanished, self.last_words = True, False, ""
        self._open_disk()
        try:
            self.process = process = self._new_process(has_number)
        except StorageError as error:
            self._exit(error)
            return
        self._world.started(self, process)
        process.start(partial(self._ended, process))
        if isinstance(process, Server):
            self._network.started(self.node, process.transport)

    def _new_process(self, has_number: bool) -> Process:
        config = self.config
        if config.join_cluster:
            if not has_number and lobby.needs_number(config, self.filesystem):
                return Applicant(self._world, self, config, self.unix_time_s, self.features)
            config = lobby.numbered(config, self.filesystem)
        return Server(
            self._world,
            self,
            config,
            self.unix_time_s,
            features=self.features,
            memory=self.memory,
            open_runtime=self._open_runtime,
        )

    def _stream(self, name: str) -> random.Random:
        return stream(self._world.seed, f"{name} of machine {self.node}.{self.life}")

    def _open_runtime(
        self, config: NodeConfig, disk: Disk, transport: HandshakingTransport
    ) -> tuple[NodeRuntime, SimulatedThreads]:
        scheduler, network = self._scheduler, self._network
        threads = SimulatedThreads(scheduler, self._stream("threads"), lambda: network.profile, self, self.disk)
        writer = SimulatedLogWriter(
            disk.wal,
            scheduler,
            self._stream("writer"),
            lambda: network.profile,
            self,
            lag_us=lambda: self.disk_lag_us + self.disk.wait_us(),
            synced=lambda _: None,
            read_back=lambda _: None,
            deferred_sync=DeferredSync() if config.durability == REPLICATED else None,
        )
        runtime = NodeRuntime(
            node=config.node,
            recovery=disk.recovery,
            writer=writer,
            snapshots=disk.snapshots,
            threads=threads,
            transport=transport,
            clock=self.clock,
            random=lambda group: self._stream(f"raft {group}"),
            options=self._world.runtime_options,
            cpu_times=lambda: (self.cpu_running_ms, self.cpu_waiting_ms),
        )
        writer.batch_scope = runtime.event_scope
        return runtime, threads

    def _ended(self, process: Process, error: BaseException | None) -> None:
        if isinstance(error, CannotStart | StorageError):
            self._exit(error)
            return
        if error is not None and not isinstance(error, Excluded):
            raise Violated(f"the server on machine {self.node} failed: {error!r}") from error
        if isinstance(error, Excluded):
            self._world.sets_aside(self)
        self.kill("it starts again")
        if isinstance(error, Excluded) and isinstance(process, Server):
            process.disk.set_aside(process.config, error, process.random_bytes)
        self.start(has_number=isinstance(process, Applicant))

    def _exit(self, error: Exception) -> None:
        self._world.exits(self, error)
        self.kill(f"it exits: {error}")
        self.last_words = str(error)

    def _guarded(self, action: Callable[[], None]) -> None:
        """Run the event with the process's loop as the running one, because the runtime's callbacks create tasks."""
        assert self.process is not None
        asyncio._set_running_loop(self.process.loop)
        try:
            action()
        except StorageError as error:
            self._exit(error)
        finally:
            asyncio._set_running_loop(None)

    # --- stopping

    def kill(self, reason: str) -> None:
        """Kill the process. Its connections close, and unsynced writes survive in the page cache."""
        self._world.lines.node_gone(self.node, told=True)
        self.filesystem.kill()
        self._stop(reason, silent=False)

    def cut_power(self, reason: str) -> None:
        """Stop the machine, which loses unsynced writes and closes no connection."""
        self._world.lines.node_vanished(self.node)
        self.filesystem.crash(self._random, torn=self._random.random() < 0.7)
        self._stop(reason, silent=True)
        self.has_vanished = True

    def _stop(self, reason: str, *, silent: bool) -> None:
        self._world.counts["snapshots sent"] += sum(one.status().snapshots_sent for one in self.handles.values())
        self.process, self.stopped_us = None, self._scheduler.now_us
        self._end_life(reason, silent=silent)

    def mount(self, filesystem: MemoryFileSystem | None = None) -> MemoryFileSystem:
        """Give the stopped machine another disk, or else an empty one. Return its former disk."""
        former, self.filesystem = self.filesystem, filesystem or self._empty_disk()
        return former

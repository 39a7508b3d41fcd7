"""Simulates a machine with one server process: its disk, its clock, and the events of its threads.

The process can crash and restart, and each run of it is called a life. An event scheduled in one life never runs in a
later life. Nothing runs while the process is paused. Subclasses decide what the process does.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.runtime.node import NodeRuntime
from paramserver.consensus.simulation.disk import DiskLimits, DiskQueue
from paramserver.consensus.simulation.network import Network
from paramserver.consensus.simulation.schedule import MS, DriftingClock, Scheduler
from paramserver.consensus.simulation.trace import Trace
from paramserver.consensus.storage.memory import MemoryFileSystem


class SimulatedHost(ABC):
    """`node` identifies the host in the simulated network."""

    disk: DiskQueue

    def __init__(
        self,
        node: NodeId,
        scheduler: Scheduler,
        network: Network,
        trace: Trace,
        disk: DiskLimits,
        source: random.Random,
    ) -> None:
        self.node = node
        self._scheduler = scheduler
        self._network = network
        self._trace = trace
        self._disk_limits = disk
        self._random = source
        self._name = f"n{node}"
        self.filesystem = self._empty_disk()
        self.disk_lag_us = 0
        self.cpu_running_ms = self.cpu_waiting_ms = 0.0
        """The times that the event loop reports. A workload that models the CPU adds to them."""
        self.running = False
        self.life = 1
        self._ticks = 0
        self._paused = False
        self._stalled = False
        self._backlog: list[tuple[str, Callable[[], None]]] = []
        """The main thread's events that wait while the process is paused or stalled."""
        self._thread_backlog: list[Callable[[], None]] = []
        drift_max = network.profile.drift_ppm_max
        self.clock = DriftingClock(
            scheduler, origin_ms=source.randrange(10**6), drift_ppm=source.randrange(-drift_max, drift_max + 1)
        )

    # --- the disk

    def _empty_disk(self) -> MemoryFileSystem:
        filesystem = MemoryFileSystem(self._disk_limits.volume_bytes)
        filesystem.quota_bytes = self._disk_limits.quota_bytes
        return filesystem

    def _open_disk(self) -> DiskQueue:
        self.disk = DiskQueue(self._scheduler, self._disk_limits.bytes_per_s, lambda: self.filesystem.written_bytes)
        return self.disk

    def limit_disk_rate(self, bytes_per_s: int) -> None:
        """Change the disk's rate, for this process and later ones."""
        self._disk_limits = replace(self._disk_limits, bytes_per_s=bytes_per_s)
        if self.running:
            self.disk.bytes_per_s = bytes_per_s

    # --- events

    def later(self, delay_us: int, what: str, action: Callable[[], None]) -> None:
        """Run `action` on the process's main thread, unless the process exits first. A non-empty `what` is added to the
        trace.
        """
        life = self.life

        def fire() -> None:
            if self.life != life or not self.running:
                return
            if self._paused or self._stalled:
                self._backlog.append((what, action))
                return
            if what:
                self._trace.add(self._name, what)
            self._guarded(action)
            if self.running:
                self._after_event()

        self._scheduler.after(delay_us, fire)

    def on_thread(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run `action` on a background thread, unless the process exits first. The action must not change a group."""
        life = self.life

        def fire() -> None:
            if self.life != life or not self.running:
                return
            if self._paused:
                self._thread_backlog.append(action)
            else:
                self._guarded(action)

        self._scheduler.after(delay_us, fire)

    def keep_ticking(self, runtime: NodeRuntime, tick_ms: int, delay_ms: int = 0) -> None:
        """Tick the runtime until the process exits. The earliest of the scheduled ticks cancels the others."""
        ticks = self._ticks

        def tick() -> None:
            if self._ticks == ticks:
                self._ticks += 1
                runtime.tick_soon = lambda: self.keep_ticking(runtime, tick_ms)
                self.keep_ticking(runtime, tick_ms, runtime.tick())

        self.later((delay_ms or tick_ms) * MS, "", tick)

    @abstractmethod
    def _guarded(self, action: Callable[[], None]) -> None:
        """Run one event, and stop the process if its storage fails."""

    def _after_event(self) -> None:  # noqa: B027 (optional)
        """Check the process after an event of its main thread."""

    def _end_life(self, reason: str, *, silent: bool) -> None:
        """With `silent`, the machine has stopped too, so its peers notice only when a keepalive fails."""
        was_running, self.running = self.running, False
        self._paused = self._stalled = False
        self._backlog.clear()
        self._thread_backlog.clear()
        self.life += 1
        self._trace.add(self._name, f"is gone: {reason}")
        if was_running:
            self._network.gone(self.node, silent=silent)

    # --- pauses

    @property
    def frozen(self) -> bool:
        """Whether all threads of the process are paused."""
        return self._paused

    @property
    def paused(self) -> bool:
        """Whether the process exists, but does nothing."""
        return self._paused or self._stalled

    def pause(self) -> None:
        if self.running:
            self._paused = True

    def resume(self) -> None:
        """Resume after a pause, and handle the events that arrived meanwhile."""
        if self._paused:
            self._paused = False
            backlog, self._thread_backlog = self._thread_backlog, []
            for action in backlog:
                self.on_thread(0, action)
            self._go_on()

    def stall(self) -> None:
        """Block the main thread while the other threads continue."""
        if self.running:
            self._stalled = True

    def unstall(self) -> None:
        if self._stalled:
            self._stalled = False
            self._go_on()

    def _go_on(self) -> None:
        if not (self._paused or self._stalled):
            backlog, self._backlog = self._backlog, []
            for what, action in backlog:
                self.later(0, what, action)

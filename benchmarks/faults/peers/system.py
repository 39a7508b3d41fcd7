"""The base classes for a system under a fault drill: its processes, their records, and the targets of faults."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from benchmarks.faults.peers import ledger
from benchmarks.faults.peers.judge import Watched
from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes
from paramserver.processes.child import Child

KILL_SERVER, PAUSE_SERVER, KILL_WORKER = "kill_server", "pause_server", "kill_worker"
KINDS = (KILL_SERVER, PAUSE_SERVER, KILL_WORKER)


class Peer(Processes):
    """A system under test. `launcher` starts its servers, and each worker process runs the module `node`."""

    launcher: type[Launcher]
    node = ""
    label = ""
    """A one-line description of the configuration."""
    durability = "memory only"
    load = "each rank at its own pace"
    faults: tuple[str, ...] = KINDS
    ranks = 2
    steps_before = 30
    """The minimum number of steps before the fault."""

    def __init__(self) -> None:
        super().__init__(malloc=False)
        self.stop_file = self.folder / "stop"
        self.workers: dict[int, Child] = {}
        self.struck: set[int] = set()
        """The ranks of the workers that were killed or paused."""

    # --- Methods for subclasses to override

    @property
    def processes(self) -> int:
        """The number of worker processes."""
        return self.ranks

    def settings(self) -> dict[str, Any]:
        """Return the launcher's keyword arguments."""
        return {}

    def node_flags(self) -> list[object]:
        """Return the flags of `node`, besides those that every peer gets."""
        return []

    def server_pid(self) -> int:
        """Return the process ID of the active server."""
        return self._launched.leader().pid

    def worker_pid(self) -> int:
        """Return the process ID of the worker to kill."""
        return self.workers[max(self.workers)].pid

    # --- records

    def record_file(self, number: int) -> Path:
        return self.folder / f"worker-{number}.record"

    def records(self) -> list[Watched]:
        return [
            Watched(child.name, ledger.read(self.record_file(rank)), (rank,), rank in self.struck)
            for rank, child in self.workers.items()
        ]

    # --- processes

    @classmethod
    def versions(cls) -> dict[str, str]:
        """Return the installed versions. Raises `Unavailable` with the install command if the system is missing."""
        return cls.launcher.versions()

    def start(self) -> None:
        self._launched = self.launcher(self, self.processes, **self.settings())
        program = [*self.launcher.python(), "-m", f"{__package__}.{self.node}", "--address", self._launched.address]
        for rank in range(self.processes):
            flags = ["--rank", rank, "--record", self.record_file(rank), "--stop", self.stop_file, *self.node_flags()]
            self.workers[rank] = self.child(f"worker {rank}", [*program, *flags])


class Supervised(Peer):
    """A system whose supervisor restarts the entire job when any process dies, as torchrun does."""

    def restart(self) -> None:
        """Restart the entire job from its checkpoint."""
        for child in self.children:
            child.kill()
        self.children.clear()
        self.start()

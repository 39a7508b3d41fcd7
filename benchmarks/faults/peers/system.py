"""The base classes for a system under a fault drill: its processes, their records, and the targets of faults."""

from __future__ import annotations

import sys
from abc import abstractmethod
from collections.abc import Sequence
from pathlib import Path

from benchmarks.faults.peers import ledger
from benchmarks.faults.peers.judge import Watched
from benchmarks.peers.processes import Processes
from paramserver.processes.child import Child

KILL_SERVER, PAUSE_SERVER, KILL_WORKER = "kill_server", "pause_server", "kill_worker"
KINDS = (KILL_SERVER, PAUSE_SERVER, KILL_WORKER)


class Peer(Processes):
    """A system under test. Subclasses launch its processes in `start`, and identify its active server."""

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

    @staticmethod
    @abstractmethod
    def versions() -> dict[str, str]:
        """Return the installed versions. Raises `Unavailable` with the install command if the system is missing."""

    @abstractmethod
    def server_pid(self) -> int:
        """Return the process ID of the active server."""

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

    def worker(
        self, rank: int, module: str, *flags: object, python: str = sys.executable, prefix: Sequence[str] = ()
    ) -> None:
        command: list[object] = [*prefix, python, "-m", module, "--rank", rank, "--record", self.record_file(rank)]
        command += ["--stop", self.stop_file, *flags]
        self.workers[rank] = self.child(f"worker {rank}", command)


class Supervised(Peer):
    """A system whose supervisor restarts the entire job when any process dies, as torchrun does."""

    @abstractmethod
    def restart(self) -> None:
        """Restart the entire job from its checkpoint."""

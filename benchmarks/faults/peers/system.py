"""One peer while it runs a drill: its processes, their records, and what may be struck.

Invariant: a peer that cannot run here says what to install. Must not know: what is asserted of it.
"""

from __future__ import annotations

import sys
from abc import abstractmethod
from pathlib import Path

from benchmarks.faults.peers import ledger
from benchmarks.faults.peers.judge import Watched
from benchmarks.peers.processes import Processes
from paramserver.processes.child import Child

KILL_SERVER, PAUSE_SERVER, KILL_WORKER = "kill_server", "pause_server", "kill_worker"
KINDS = (KILL_SERVER, PAUSE_SERVER, KILL_WORKER)


class Peer(Processes):
    """Subclasses start processes in `start`, and know which one serves."""

    label = ""
    """How it is set up, in a line."""
    durability = "memory only"
    load = "each rank at its own pace"
    faults: tuple[str, ...] = KINDS
    ranks = 2
    steps_before = 30
    """At least, before the fault."""

    def __init__(self) -> None:
        super().__init__(malloc=False)
        self.stop_file = self.folder / "stop"
        self.workers: dict[int, Child] = {}
        self.struck: set[int] = set()
        """Ranks of workers that were killed or paused themselves."""

    # --- what subclasses say

    @staticmethod
    @abstractmethod
    def versions() -> dict[str, str]:
        """Raises `Unavailable`."""

    @abstractmethod
    def server_pid(self) -> int:
        """Of the process that serves now."""

    def worker_pid(self) -> int:
        """Of the one that a kill of a worker strikes."""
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

    def worker(self, rank: int, module: str, *flags: object, python: str = sys.executable) -> None:
        line: list[object] = [python, "-m", module, "--rank", rank, "--record", self.record_file(rank)]
        line += ["--stop", self.stop_file, *flags]
        self.workers[rank] = self.child(f"worker {rank}", line)


class Supervised(Peer):
    """Somebody ends everything and starts it again when a process has died."""

    @abstractmethod
    def restart(self) -> None:
        """The whole job anew, from its checkpoint."""

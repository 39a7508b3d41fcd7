"""What a launcher runs on its machine, and the environment of each worker."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path


def launch_id(job: object, number: int) -> str:
    """Identifies a launch. The part before the dot is the same whenever that job is launched."""
    return f"{zlib.crc32(ascii(job).encode()):08x}.{number}"


@dataclass(frozen=True, slots=True)
class JobPlan:
    """`command[0]` is looked up on PATH. Workers are numbered by their local rank, from 0 to `workers - 1`."""

    command: tuple[str, ...]
    workers: int
    servers: str
    session_folder: Path
    max_restarts: int
    grace_s: float
    """The time between the signal to stop and SIGKILL."""
    log_folder: Path | None = None
    """If set, the workers' output goes to files there."""
    gpus: str | None = None
    """A line that reports which rank has which GPU."""
    nodes: int = 1
    node_rank: int = 0
    master_port: int | None = None
    """If set, this machine's workers form one process group, which holds one rank of the model."""
    warm: bool = True
    watchdog: bool = False
    launch: str = ""
    """Identifies this run of the launcher, and of the job's other launchers, for `torch.distributed` calls."""

    def rank(self, local: int) -> int:
        """The worker's number in the entire job, which messages and file names use."""
        return self.node_rank * self.workers + local

    def session_file(self, local: int) -> Path:
        return self.session_folder.absolute() / f"rank{self.rank(local)}.session"

    def environment(self, local: int, restarts: int, base: Mapping[str, str]) -> dict[str, str]:
        """The worker's environment after this many restarts: `base`, our variables, and torchrun's."""
        rank, ranks = self.rank(local), self.nodes * self.workers
        told: dict[str, object] = {
            "PARAMSERVER_SERVERS": self.servers,
            "PARAMSERVER_RANK": rank,
            "PARAMSERVER_RANKS": ranks,
            "PARAMSERVER_SESSION": self.session_file(local),
            "RANK": rank,
            "WORLD_SIZE": ranks,
            "LOCAL_RANK": local,
            "LOCAL_WORLD_SIZE": self.workers,
            "TORCHELASTIC_RESTART_COUNT": restarts,
            "TORCHELASTIC_MAX_RESTARTS": self.max_restarts,
        }
        if self.nodes > 1 or self.master_port is not None:
            told |= {"GROUP_RANK": self.node_rank, "GROUP_WORLD_SIZE": self.nodes}
        if self.master_port is not None:
            told |= {"PARAMSERVER_RANK": self.node_rank, "PARAMSERVER_RANKS": self.nodes}
            told |= {"RANK": local, "WORLD_SIZE": self.workers}
            told |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": self.master_port}
        elif self.launch:
            told["PARAMSERVER_LAUNCH"] = self.launch
        if self.watchdog:
            told["PYTHONFAULTHANDLER"] = 1  # Python then prints its stacks on SIGABRT
        usual = {"PYTHONUNBUFFERED": "1"}  # so that lines arrive as soon as they are printed
        if self.workers > 1:
            usual["OMP_NUM_THREADS"] = "1"  # as torchrun does, because the workers share the cores
        return {**usual, **base, **{name: str(value) for name, value in told.items()}}

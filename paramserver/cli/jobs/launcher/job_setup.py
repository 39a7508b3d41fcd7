"""Describes what the launcher runs on this machine, and builds each worker's environment."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path


def launch_id(job: object, number: int) -> str:
    """Return the identifier of one launch (run) of `job`, as `HASH.NUMBER`. The hash depends only on `job`."""
    return f"{zlib.crc32(ascii(job).encode()):08x}.{number}"


@dataclass(frozen=True, slots=True)
class JobSetup:
    """The settings of a job on this machine.

    `command[0]` is looked up on PATH. Workers are numbered by their local rank, from 0 to `workers - 1`.
    """

    command: tuple[str, ...]
    workers: int
    servers: str
    session_folder: Path
    max_restarts: int
    grace_s: float
    """The time between the signal to stop and SIGKILL."""
    log_folder: Path | None = None
    """If set, each worker's output goes to a file in this directory."""
    gpus: str | None = None
    """A log line that reports which rank uses which GPU."""
    nodes: int = 1
    node_rank: int = 0
    master_port: int | None = None
    """The value of MASTER_PORT. If set, this machine's workers form one `torch.distributed` process group, and the
    servers see the entire group as one rank.
    """
    run_id: str | None = None
    """The job's name, if the workers of all machines form one process group and restart together."""
    restart_window_s: float | None = None
    """If set, only the restarts of the last so many seconds count against `max_restarts`."""
    warm: bool = True
    watchdog_s: float | None = None
    memory: str = ""
    """The paths of the launcher's `WorkerMemory`."""
    storage: str = ""
    """The directory in which new runs keep their versions by default."""
    launch: str = ""
    """The result of `launch_id`, which is the same for all launchers of the job.

    Workers receive it as PARAMSERVER_LAUNCH, which `init_process_group("paramserver")` reads.
    """

    def rank(self, local: int) -> int:
        """Return the worker's rank in the entire job, which appears in messages and file names."""
        return self.node_rank * self.workers + local

    def session_file(self, local: int) -> Path:
        return self.session_folder.absolute() / f"rank{self.rank(local)}.session"

    def environment(self, local: int, restarts: int, base: Mapping[str, str]) -> dict[str, str]:
        """Return a worker's environment, which is `base` plus our variables and those that torchrun would set."""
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
            "PARAMSERVER_GRACE_S": self.grace_s,
        }
        if self.nodes > 1 or self.master_port is not None or self.run_id is not None:
            told |= {"GROUP_RANK": self.node_rank, "GROUP_WORLD_SIZE": self.nodes}
        if self.master_port is not None:
            told |= {"PARAMSERVER_RANK": self.node_rank, "PARAMSERVER_RANKS": self.nodes}
            told |= {"RANK": local, "WORLD_SIZE": self.workers}
            told |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": self.master_port}
        elif self.launch:
            told["PARAMSERVER_LAUNCH"] = self.launch
        if self.watchdog_s is not None:
            told["PYTHONFAULTHANDLER"] = 1  # makes Python print its stacks on SIGABRT
        usual = {"PYTHONUNBUFFERED": "1"}  # so that output lines arrive as soon as they are printed
        if self.memory:
            told["PARAMSERVER_MEMORY"] = self.memory
        if self.storage:
            usual["PARAMSERVER_STORAGE"] = self.storage
        if self.run_id is not None:
            told |= {"ROLE_NAME": "default", "ROLE_RANK": rank, "ROLE_WORLD_SIZE": ranks}
            told |= {"TORCHELASTIC_RUN_ID": self.run_id, "TORCHELASTIC_USE_AGENT_STORE": False}
            usual["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "1"  # as torchrun does, so that a timeout ends the worker
        if self.workers > 1:
            usual["OMP_NUM_THREADS"] = "1"  # as torchrun does, because the workers share the cores
        return {**usual, **base, **{name: str(value) for name, value in told.items()}}

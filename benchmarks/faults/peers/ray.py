"""Runs the drill on Ray, with one actor for the weights, one actor per rank, and a driver as the training script."""

from __future__ import annotations

from benchmarks.faults.peers import ledger
from benchmarks.faults.peers.judge import Watched
from benchmarks.faults.peers.ledger import CHECKPOINT_EVERY
from benchmarks.faults.peers.system import KILL_SERVER, Peer
from benchmarks.peers.environment import version
from benchmarks.peers.processes import SystemFailed
from benchmarks.peers.ray import ENVIRONMENT, python

NODE = "benchmarks.faults.peers.ray_node"


class Ray(Peer):
    name = "ray"
    label = "one actor with the weights, not replicated; actors are not restarted (Ray's default)"
    load = "synchronous steps"
    flags: tuple[str, ...] = ()

    def __init__(self) -> None:
        self._python = python()
        super().__init__()
        self.tree.environment |= ENVIRONMENT
        self._sockets = self.socket_folder()

    @staticmethod
    def versions() -> dict[str, str]:
        python()  # Without namespaces, the result lists Ray as missing.
        return {"ray": version("ray", "ray")}

    def start(self) -> None:
        *prefix, interpreter = self._python
        flags = ["--ranks", self.ranks, "--folder", self._sockets, *self.extra_flags()]
        self.worker(0, NODE, *flags, python=interpreter, prefix=prefix)

    def extra_flags(self) -> list[object]:
        return list(self.flags)

    def _pid(self, role: str) -> int:
        starts = [line for line in ledger.read(self.record_file(0)) if line["event"] == "start"]
        if not starts:
            raise SystemFailed("Ray's driver has not reported its actors' process IDs")
        return int(starts[-1]["pids"][role])

    def server_pid(self) -> int:
        return self._pid("server")

    def worker_pid(self) -> int:
        return self._pid("worker")

    def records(self) -> list[Watched]:
        """Return the driver's record, which covers all ranks."""
        return [Watched("driver", ledger.read(self.record_file(0)), tuple(range(self.ranks)))]


class RayRestarts(Ray):
    name = "ray-restarts"
    label = "max_restarts=-1, max_task_retries=-1: Ray restarts actors and retries calls"
    flags = ("--restarts",)


class RayCheckpoint(RayRestarts):
    name = "ray-restarts-checkpoint"
    label = "like ray-restarts; the server actor saves a checkpoint every 100 steps and loads it on restart"
    durability = "checkpoint every 100 steps"
    steps_before = CHECKPOINT_EVERY + 20
    faults = (KILL_SERVER,)

    def extra_flags(self) -> list[object]:
        return [*self.flags, "--checkpoint", self.folder / "checkpoint.npz"]

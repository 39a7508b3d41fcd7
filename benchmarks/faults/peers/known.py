"""The systems that the fault drills support, with their settings."""

from __future__ import annotations

from typing import Any

from benchmarks.faults.peers import ledger
from benchmarks.faults.peers.judge import Watched
from benchmarks.faults.peers.ledger import CHECKPOINT_EVERY
from benchmarks.faults.peers.system import KILL_SERVER, KILL_WORKER, Peer, Supervised
from benchmarks.peers import etcd, pysyncobj, ray, redis, torch_rpc
from benchmarks.peers.processes import SystemFailed


class TorchRpc(Peer):
    name, launcher, node = "torch-rpc", torch_rpc.TorchRpc, "torch_rpc_node"
    label = "one server, not replicated; default timeouts (60 s)"
    load = "synchronous steps"
    checkpoint = False

    def settings(self) -> dict[str, Any]:
        checkpoint = str(self.folder / "checkpoint") if self.checkpoint else None
        return {
            "serves": f"{__package__}.{self.node}:Server",
            "arguments": [self.ranks, checkpoint, str(self.stop_file)],
        }

    def node_flags(self) -> list[object]:
        return ["--ranks", self.ranks]


class TorchRpcCheckpoint(TorchRpc, Supervised):
    name = "torch-rpc-checkpoint"
    label = "like torchrun: if a process dies, all restart from a checkpoint that is saved every 100 steps"
    durability = "checkpoint every 100 steps"
    steps_before = CHECKPOINT_EVERY + 20
    faults = (KILL_SERVER, KILL_WORKER)
    checkpoint = True


class Ray(Peer):
    name, launcher, node = "ray", ray.Ray, "ray_node"
    label = "one actor with the weights, not replicated; actors are not restarted (Ray's default)"
    load = "synchronous steps"

    @property
    def processes(self) -> int:
        """The driver is the training script, and runs an actor per rank."""
        return 1

    def node_flags(self) -> list[object]:
        return ["--ranks", self.ranks]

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

    def node_flags(self) -> list[object]:
        return [*super().node_flags(), "--restarts"]


class RayCheckpoint(RayRestarts):
    name = "ray-restarts-checkpoint"
    label = "like ray-restarts; the server actor saves a checkpoint every 100 steps and loads it on restart"
    durability = "checkpoint every 100 steps"
    steps_before = CHECKPOINT_EVERY + 20
    faults = (KILL_SERVER,)

    def node_flags(self) -> list[object]:
        return [*super().node_flags(), "--checkpoint", self.folder / "checkpoint.npz"]


class PySyncObj(Peer):
    name, launcher, node = "pysyncobj", pysyncobj.PySyncObj, "pysyncobj_node"
    label = "three nodes, a worker in each; defaults; an increment is retried after an error or a timeout of 5 s"
    durability = "memory of a majority"
    ranks = 3

    def _leader(self) -> int:
        for rank in self.workers:
            reports = [line for line in ledger.read(self.record_file(rank)) if line["event"] == "leader"]
            if reports and reports[-1]["leads"]:
                return rank
        raise SystemFailed("no node reports that it is the leader")

    def server_pid(self) -> int:
        return self.workers[self._leader()].pid

    def worker_pid(self) -> int:
        leader = self._leader()
        return next(child.pid for rank, child in self.workers.items() if rank != leader)


class Etcd(Peer):
    name, launcher, node = "etcd", etcd.Etcd, "etcd_node"
    label = (
        "three members, defaults; one conditional transaction per push, which stores the step; calls time out after 1 s"
    )
    durability = "fsync of a majority"


class Redis(Peer):
    name, launcher, node = "redis", redis.Redis, "redis_node"
    label = "a primary, two replicas, three Sentinels that wait 5 s; WAIT 1 per push; increments are retried on error"
    durability = "appendonly everysec; one replica's memory"

    def settings(self) -> dict[str, Any]:
        return {"flags": ("--appendonly", "yes", "--appendfsync", "everysec"), "sentinels": 3}

    def node_flags(self) -> list[object]:
        return ["--primary", redis.PRIMARY]


PEERS: tuple[type[Peer], ...] = (TorchRpc, TorchRpcCheckpoint, Ray, RayRestarts, RayCheckpoint, PySyncObj, Etcd, Redis)

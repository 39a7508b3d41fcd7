"""The systems that `--peers` accepts, with their settings. Each `*_node.py` module is the workload on one of them."""

from __future__ import annotations

from typing import Any

from benchmarks.peers import gloo, ray, redis, torch_rpc
from benchmarks.peers.environment import Unavailable
from benchmarks.peers.launcher import Launcher
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.peers.floor import Floor
from benchmarks.push_pull.system import System


class Peer(System):
    """The servers that `launcher` starts, and one process of the module `node` per recorder."""

    launcher: type[Launcher]
    node = ""

    def __init__(self, case: Case, *, malloc: bool = True) -> None:
        self.versions()
        super().__init__(case, malloc=malloc)

    @classmethod
    def versions(cls) -> dict[str, str]:
        return cls.launcher.versions()

    def settings(self) -> dict[str, Any]:
        """Return the launcher's keyword arguments."""
        return {}

    def node_flags(self) -> list[object]:
        """Return the flags of `node`, besides those that every peer gets."""
        return []

    def start(self) -> None:
        self._launched = self.launcher(self, self.recorders, **self.settings())
        program = [*self.launcher.python(), "-m", f"{__package__}.{self.node}", "--address", self._launched.address]
        for rank in range(self.recorders):
            flags = ["--rank", rank, "--elements", self.case.elements, *self.node_flags()]
            self.child(f"rank {rank}", [*program, *flags, "--gate", self.gate_file, "--record", self.record_file(rank)])

    def server_pids(self) -> list[int]:
        return [server.pid for server in self._launched.servers]


class Gloo(Peer):
    """All-reduce over TCP. Each rank then updates its own copy of the weights."""

    name, launcher, node = "gloo", gloo.Gloo, "gloo_node"

    def __init__(self, case: Case) -> None:
        if case.workers == 1:
            raise Unavailable("with one rank an all-reduce moves nothing")
        super().__init__(case)

    def node_flags(self) -> list[object]:
        return ["--ranks", self.case.workers]


class Ray(Peer):
    """One actor holds the weights, and arrays move through shared memory instead of TCP."""

    name, launcher, node = "ray", ray.Ray, "ray_node"
    transport = "grpc"
    durability = "none; shared memory"

    @property
    def recorders(self) -> int:
        """Only the driver records steps, because it runs them for all workers."""
        return 1

    def node_flags(self) -> list[object]:
        return ["--workers", self.case.workers, "--store-mb", 256 + (self.case.workers + 3) * 2 * self.case.model_mb]


class Redis(Peer):
    """Each rank writes its blocks, waits for the replica, and reads them back. There is no sum and no optimizer."""

    name, launcher, node = "redis", redis.Redis, "redis_node"
    durability = "none; WAIT 1 replica"
    replicas = 2

    def settings(self) -> dict[str, Any]:
        # The default buffer limit would disconnect the replica during large writes, and the default timeout would do so
        # while other systems have their turn.
        flags = ["--appendonly", "no", "--client-output-buffer-limit", "replica 0 0 0", "--repl-backlog-size", "64mb"]
        return {"flags": [*flags, "--repl-timeout", "3600"], "replicas": 1}


class TorchRpc(Peer):
    """One server sums and steps in place, as in PyTorch's tutorial on batch updates."""

    name, launcher, node = "torch-rpc", torch_rpc.TorchRpc, "torch_rpc_node"
    transport = "tensorpipe over tcp"
    codecs = ("fp32", "bf16")
    optimizers: tuple[str, ...] = ("sgd", "adamw")
    fused = False

    def settings(self) -> dict[str, Any]:
        arguments = [self.case.elements, self.case.workers, self.case.optimizer, self.fused]
        return {"serves": f"{__package__}.{self.node}:Server", "arguments": arguments}

    def node_flags(self) -> list[object]:
        return ["--codec", self.case.codec]


class TorchRpcPlain(TorchRpc):
    """torch RPC with glibc's default malloc settings.

    With the settings that all systems share (F3 equal-terms), its server's heap grows for minutes. The resulting page
    faults make its throughput unstable and usually lower. For a fair comparison, it is measured both ways.
    """

    name = "torch-rpc-plain"

    def __init__(self, case: Case) -> None:
        super().__init__(case, malloc=False)


class TorchRpcFused(TorchRpcPlain):
    """The same with `torch.optim.AdamW(fused=True)`."""

    name = "torch-rpc-fused"
    optimizers = ("adamw",)
    fused = True


PLAIN = {TorchRpc.name: TorchRpcPlain.name}
"""Variants with default malloc settings, which are measured automatically along with their peer."""
PEERS: dict[str, type[Floor | Peer]] = {
    peer.name: peer for peer in (Floor, TorchRpc, TorchRpcPlain, TorchRpcFused, Gloo, Redis, Ray)
}

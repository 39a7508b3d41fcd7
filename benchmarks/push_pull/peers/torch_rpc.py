"""Runs torch RPC as a parameter server over TCP, with one server process and one trainer process per rank."""

from __future__ import annotations

from benchmarks.peers.environment import interpreter, version
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.system import System
from paramserver.processes.ports import ReservedPorts


class TorchRpc(System):
    name = "torch-rpc"
    transport = "tensorpipe over tcp"
    note = "not replicated; TensorPipe over TCP only; sums and steps in place as in PyTorch's batch-updating tutorial"
    codecs = ("fp32", "bf16")
    optimizers: tuple[str, ...] = ("sgd", "adamw")
    flags: tuple[str, ...] = ()

    def __init__(self, case: Case, *, malloc: bool = True) -> None:
        self._python = interpreter("torch")
        super().__init__(case, malloc=malloc)

    @staticmethod
    def versions() -> dict[str, str]:
        return {"torch": version("torch", "torch")}

    def start(self) -> None:
        with ReservedPorts(1) as ports:
            port = ports.numbers[0]
        for number in range(self.case.workers + 1):
            flags: list[object] = ["--number", number, "--workers", self.case.workers, "--port", port]
            flags += ["--elements", self.case.elements, "--codec", self.case.codec, "--gate", self.gate_file]
            flags += ["--record", self.record_file(number - 1), "--optimizer", self.case.optimizer, *self.flags]
            name = f"trainer {number - 1}" if number else "server"
            self.module(name, "benchmarks.push_pull.peers.torch_rpc_node", *flags, python=self._python)

    def server_pids(self) -> list[int]:
        return [self.children[0].pid]


class TorchRpcPlain(TorchRpc):
    """torch RPC with glibc's default malloc settings.

    With the settings that all systems share (F3 equal-terms), its server's heap grows for minutes. The resulting page
    faults make its throughput unstable and usually lower. For a fair comparison, it is measured both ways.
    """

    name = "torch-rpc-plain"
    note = "torch-rpc with glibc's default malloc settings"

    def __init__(self, case: Case) -> None:
        super().__init__(case, malloc=False)


class TorchRpcFused(TorchRpcPlain):
    name = "torch-rpc-fused"
    note = "torch-rpc-plain with torch.optim.AdamW(fused=True)"
    optimizers = ("adamw",)
    flags = ("--fused",)

"""Runs paramserver for a measurement: a local cluster, and worker processes that use only the public API."""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common import secured
from benchmarks.peers.environment import Unavailable
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.system import System
from paramserver.lab.cluster import Cluster, ServerOptions

LEASE_FLAGS = ("--lease-ms", "3600000")
"""A long lease lets a worker keep its rank while it is paused during other systems' turns."""
CODEC_MISSING = "Client.model() takes no codec in this version, so only fp32 can be pushed"


@dataclass(frozen=True, slots=True, kw_only=True)
class OurOptions:
    """The servers log and replicate sums in `log_codec`. The case's codec applies to gradients and weights."""

    replicas: int = 3
    log_codec: str = "fp32"
    transport: str = "auto"
    tls: bool = False
    server_flags: tuple[str, ...] = ()

    @property
    def variant(self) -> str:
        logged = "" if self.log_codec == "fp32" else f"_{self.log_codec}log"
        return logged + ("" if self.replicas == 3 else f"_replicas{self.replicas}")


class Ours(System):
    name = "paramserver"
    durability = "fsync"

    def __init__(self, case: Case, options: OurOptions | None = None, *, malloc: bool = True) -> None:
        self.options = options or OurOptions()
        if not {case.codec, self.options.log_codec} <= set(codecs()):
            raise Unavailable(CODEC_MISSING)
        super().__init__(case, malloc=malloc)
        self.replicas = self.options.replicas
        self.transport = self.options.transport
        self.variant = self.options.variant
        self._cluster: Cluster | None = None

    @property
    def cluster(self) -> Cluster:
        if self._cluster is None:
            raise RuntimeError("not started")
        return self._cluster

    @property
    def certificates(self) -> Path:
        return self.folder / "certificates"

    def start(self) -> None:
        environment = dict(self.tree.environment)
        client_tls: dict[str, str] = {}
        if self.options.tls:
            secured.create(self.certificates)
            environment |= secured.environment(self.certificates, secured.HOST)
            client_tls = secured.environment(self.certificates, secured.CLIENT)
            self.tree.environment |= client_tls
        options = ServerOptions(flags=(*LEASE_FLAGS, *self.options.server_flags), environment=environment)
        self._cluster = Cluster(self.options.replicas, folder=self.folder / "cluster", options=options)
        with secured.using_certificate(client_tls):
            self._cluster.start()
        self.children += self._cluster.servers.values()
        for rank in range(self.case.workers):
            self.start_rank(rank)

    def start_rank(self, rank: int) -> None:
        case, options = self.case, self.options
        flags: list[object] = ["--servers", self.cluster.endpoints, "--rank", rank, "--ranks", case.workers]
        flags += ["--elements", case.elements, "--codec", case.codec]
        flags += ["--log-codec", options.log_codec, "--transport", options.transport]
        flags += ["--optimizer", case.optimizer, "--rows", case.rows]
        flags += ["--gate", self.gate_file, "--record", self.record_file(rank)]
        self.module(f"load {rank}", "benchmarks.push_pull.load", *flags)

    def server_pids(self) -> list[int]:
        return [server.pid for server in self.cluster.servers.values()]

    @classmethod
    def resident_bytes(cls, case: Case) -> int:
        return 3 * (10 * case.model_bytes + (200 << 20)) + case.workers * (5 * case.model_bytes + (150 << 20))

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.close()
        super().close()


def codecs() -> tuple[str, ...]:
    from paramserver.worker.api.client.client import Client

    known = {"codec", "weights_codec", "log_codec"} <= set(inspect.signature(Client.model).parameters)
    return ("fp32", "bf16", "fp16") if known else ("fp32",)

"""Measures the share of time that `paramserver.torch.DiLoCo` spends on local steps over low-bandwidth links.

A proxy limits each connection between a worker and a server to RATE bytes per second in each direction. The cluster has
one data group, so all of a worker's exchanges use one such connection.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

from benchmarks.diloco import environment
from benchmarks.diloco.crew import MODEL, Plan
from benchmarks.diloco.crew_ours import GRACE_S, Ours
from benchmarks.diloco.size import Size
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lab.lines import LineClient, SocketFolder
from paramserver.lab.links.conditions import Condition
from paramserver.lab.links.control import READY_TIMEOUT_S
from paramserver.processes.ports import ReservedPorts
from paramserver.worker.environment import GRPC

WORKERS = 4
PACE_S = 0.05
MBIT = 10.0
RATE = MBIT * 1e6 / 8
END_S = 600.0
OUTSIDE = 0
"""The node ID that stands for the workers in the proxy."""
CODECS = {"codec": "int8", "weights_codec": "bf16"}
VARIANTS: dict[str, dict[str, Any]] = {
    "steps, then an exchange": CODECS,
    "two fragments, overlapped with ten steps": {**CODECS, "fragments": 2, "delay": 10},
}


class ThrottledCluster(Cluster):
    """A cluster that workers reach through a proxy. The servers connect to each other directly."""

    def __init__(self) -> None:
        nodes = range(1, 4)
        self._server_ports = ReservedPorts(len(nodes))
        self._real = {
            node: f"{self._server_ports.host}:{port}"
            for node, port in zip(nodes, self._server_ports.numbers, strict=True)
        }
        super().__init__(len(nodes), options=ServerOptions(flags=("--groups", "1")))
        self._proxy_folder = SocketFolder(self.folder)

    def _server_command(self, node: int) -> list[str]:
        dial = ",".join(f"{self.addresses[other]}={real}" for other, real in self._real.items() if other != node)
        return [*super()._server_command(node), "--listen", self._real[node], "--dial", dial]

    def start(self) -> None:
        path = self._proxy_folder.path("thin")
        command = [sys.executable, "-m", "paramserver.lab.links", "--control", path]
        self.start_child("link proxy", command).await_line("ready", READY_TIMEOUT_S)
        self._proxy = LineClient(path, "the bandwidth-limiting proxy")
        for node, real in self._real.items():
            self._proxy.ask({"op": "add", "from": OUTSIDE, "to": node, "listen": self.addresses[node], "target": real})
        super().start()

    def limit_bandwidth(self, bytes_per_s: float) -> None:
        condition = Condition(bytes_per_s=bytes_per_s).as_dict()
        pairs = [pair for node in self._real for pair in ((OUTSIDE, node), (node, OUTSIDE))]
        self._proxy.ask({"op": "set", "conditions": [[*pair, condition] for pair in pairs]})

    def sent_bytes(self) -> int:
        """Return the bytes that the workers have sent."""
        return sum(count["bytes"] for count in self._proxy.ask({"op": "counts"})["counts"])

    def close(self) -> None:
        super().close()
        self._proxy_folder.close()
        self._server_ports.close()


class ThrottledOurs(Ours):
    transport = GRPC
    """With gRPC as the only transport, all of a worker's traffic passes through the proxy."""


def run(size: Size) -> dict[str, Any]:
    plan = Plan(workers=WORKERS, rounds=size.thin_rounds, pace_s=PACE_S)
    rows = []
    for variant, options in VARIANTS.items():
        rows.append({"way": variant, **options, **train(plan, options)})
        print(rows[-1], file=sys.stderr, flush=True)
    return {
        "peers": environment.versions(),
        "workers": WORKERS,
        "local_steps": plan.local_steps,
        "pace_ms": round(PACE_S * 1000),
        "mbit_per_s": MBIT,
        "rounds": plan.rounds,
        "rows": rows,
    }


def train(plan: Plan, options: dict[str, Any]) -> dict[str, Any]:
    cluster = ThrottledCluster()
    with ThrottledOurs(plan, cluster, {"grace": GRACE_S, **options}) as crew:
        team = [crew.prepare(place) for place in range(WORKERS)]
        cluster.limit_bandwidth(RATE)
        crew.begin(*team)
        for worker in team:
            if worker.process.wait(END_S):
                raise RuntimeError(f"{worker.process.name} failed:\n{worker.process.last_words()}")
        last_rounds = [worker.events("round")[-1] for worker in team]
        return {
            "local_share": local_share(event["exchanging_s"] / event["elapsed_s"] for event in last_rounds),
            "round_s": round(max(event["elapsed_s"] for event in last_rounds) / plan.rounds, 3),
            "sent_mb": round(cluster.sent_bytes() / WORKERS / plan.rounds / 1e6, 3),
            "counted_share": counted_share(crew, options.get("fragments", 1)),
            "loss": team[0].events("end")[0]["loss"],
        }


def counted_share(crew: Ours, fragments: int) -> float:
    """Return the fraction of all workers' contributions that their rounds counted."""
    names = [MODEL] if fragments == 1 else [f"{MODEL}.{number}" for number in range(fragments)]
    counts = [len(members) for name in names for members in crew.members(name).values()]
    return round(sum(counts) / len(counts) / WORKERS, 3)


def local_share(waited: Iterable[float]) -> float:
    """Return the share of time in local steps for the worker that waited longest."""
    return round(1 - max(waited), 4)

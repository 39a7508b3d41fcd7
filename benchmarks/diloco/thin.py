"""`paramserver.torch.DiLoCo` on thin links: which part of the time goes into local steps.

Each connection between a worker and a server goes through a proxy of the laboratory that lets RATE through, each way.
There is one data group, so all that a worker exchanges is on one such connection.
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
"""The workers, as the proxy calls them."""
CODECS = {"codec": "int8", "weights_codec": "bf16"}
WAYS: dict[str, dict[str, Any]] = {
    "steps, then an exchange": CODECS,
    "two fragments, exchanged beside ten steps": {**CODECS, "fragments": 2, "delay": 10},
}


class ThinCluster(Cluster):
    """Its servers are known by the addresses of a proxy, and dial each other without it."""

    def __init__(self) -> None:
        nodes = range(1, 4)
        self._behind = ReservedPorts(len(nodes))
        self._real = {
            node: f"{self._behind.host}:{port}" for node, port in zip(nodes, self._behind.numbers, strict=True)
        }
        super().__init__(len(nodes), options=ServerOptions(flags=("--groups", "1")))
        self._proxy_folder = SocketFolder(self.folder)

    def _server_command(self, node: int) -> list[str]:
        dial = ",".join(f"{self.addresses[other]}={real}" for other, real in self._real.items() if other != node)
        return [*super()._server_command(node), "--listen", self._real[node], "--dial", dial]

    def start(self) -> None:
        path = self._proxy_folder.path("thin")
        line = [sys.executable, "-m", "paramserver.lab.links", "--control", path]
        self.start_child("thin links", line).await_line("ready", READY_TIMEOUT_S)
        self._proxy = LineClient(path, "the proxy of the thin links")
        for node, real in self._real.items():
            self._proxy.ask({"op": "add", "from": OUTSIDE, "to": node, "listen": self.addresses[node], "target": real})
        super().start()

    def hold(self, bytes_per_s: float) -> None:
        condition = Condition(bytes_per_s=bytes_per_s).as_dict()
        pairs = [pair for node in self._real for pair in ((OUTSIDE, node), (node, OUTSIDE))]
        self._proxy.ask({"op": "set", "conditions": [[*pair, condition] for pair in pairs]})

    def sent_bytes(self) -> int:
        """By the workers."""
        return sum(one["bytes"] for one in self._proxy.ask({"op": "counts"})["counts"])

    def close(self) -> None:
        super().close()
        self._proxy_folder.close()
        self._behind.close()


class ThinOurs(Ours):
    transport = GRPC
    """So that all which a worker says to a server goes through the proxy's address."""


def run(size: Size) -> dict[str, Any]:
    plan = Plan(workers=WORKERS, rounds=size.thin_rounds, pace_s=PACE_S)
    rows = []
    for way, options in WAYS.items():
        rows.append({"way": way, **options, **trained(plan, options)})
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


def trained(plan: Plan, options: dict[str, Any]) -> dict[str, Any]:
    cluster = ThinCluster()
    with ThinOurs(plan, cluster, {"grace": GRACE_S, **options}) as crew:
        team = [crew.prepare(place) for place in range(WORKERS)]
        cluster.hold(RATE)
        crew.begin(*team)
        for worker in team:
            if worker.process.wait(END_S):
                raise RuntimeError(f"{worker.process.name} failed:\n{worker.process.last_words()}")
        lasts = [worker.told("round")[-1] for worker in team]
        return {
            "local_share": share(one["exchanging_s"] / one["elapsed_s"] for one in lasts),
            "round_s": round(max(one["elapsed_s"] for one in lasts) / plan.rounds, 3),
            "sent_mb": round(cluster.sent_bytes() / WORKERS / plan.rounds / 1e6, 3),
            "counted_share": counted_share(crew, options.get("fragments", 1)),
            "loss": team[0].told("end")[0]["loss"],
        }


def counted_share(crew: Ours, fragments: int) -> float:
    """Of the contributions of all workers."""
    names = [MODEL] if fragments == 1 else [f"{MODEL}.{number}" for number in range(fragments)]
    counts = [len(members) for name in names for members in crew.members(name).values()]
    return round(sum(counts) / len(counts) / WORKERS, 3)


def share(waited: Iterable[float]) -> float:
    """Of the time of the worker that waited longest."""
    return round(1 - max(waited), 4)

"""Times complete training steps of paramserver and DDP on the same hosts."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Any

from benchmarks.network.steps import Row
from benchmarks.network.systems import Ours, Setting
from benchmarks.peers.environment import interpreter
from paramserver.lab.hosts import INTERFACE, Hosts

DDP, LOCAL, REMOTE = "ddp", "local update", "server update"
MUON = "Muon"
WARM_UP, STEPS, TRIAL_STEPS = 2, 5, 1
BUCKETS_MB = (1, 2.5, 6)
"""The DDP bucket sizes to try. The model is scaled down tenfold, so 2.5 corresponds to DDP's default of 25."""
SEPARATE = Setting(workers=4, servers=6, model_mb=24, mbit=120)
COLOCATED = replace(SEPARATE, servers=4, colocated=True)
EIGHT = Setting(workers=8, servers=8, model_mb=24, mbit=80, colocated=True)


class Trainers(Ours):
    """The servers, and one PyTorch process per worker, which runs both systems in turn."""

    def __init__(self, hosts: Hosts, setting: Setting, compute: float, *, muon: bool = False) -> None:
        super().__init__(hosts, setting)
        self._compute_s, self._muon = compute * setting.transfer_s, muon

    def _open_first(self) -> None:
        setting = self._setting
        common = {"ranks": setting.workers, "model_bytes": setting.model_bytes, "compute_s": self._compute_s}
        common |= {"store": str(self.directory / "store"), "servers": self.addresses, "muon": self._muon}
        environment, python = {"GLOO_SOCKET_IFNAME": INTERFACE}, interpreter("torch")
        self.nodes = [self.spawn(r, "trainer", environment, python, rank=r, **common) for r in range(setting.workers)]
        self.responses(self.nodes)

    def call(self, command: str, *arguments: Any) -> list[Any]:
        return self.ask(f"{command} {json.dumps(arguments)}")

    def timed(self, steps: int) -> list[float]:
        """Return the step times after the warm-up, in model transfers. A step ends when its last worker finishes."""
        ends = [max(ranks) for ranks in zip(*self.call("train", WARM_UP + steps), strict=True)][WARM_UP - 1 :]
        return [round((end - begin) / self._setting.transfer_s, 3) for begin, end in pairwise(ends)]

    def best_bucket_mb(self) -> float:
        trials = {}
        for bucket_mb in BUCKETS_MB:
            self.call("ddp", bucket_mb)
            trials[bucket_mb] = median(self.timed(TRIAL_STEPS))
        return min(trials, key=trials.__getitem__)


def measure(setting: Setting, compute: float, *names: str) -> list[Row]:
    """Return a row for DDP and for each named variant. With MUON, both systems run that optimizer.

    `compute` is the duration of the forward and backward pass, in model transfers.
    """
    count = max(setting.workers, setting.server_hosts.stop)
    with Hosts(count, mbit=setting.mbit) as hosts, Trainers(hosts, setting, compute, muon=MUON in names) as trainers:
        common = {**asdict(setting), "compute": compute}
        trainers.call("ddp", bucket_mb := trainers.best_bucket_mb())
        rows = [{"training": DDP, **common, "bucket_mb": bucket_mb, "transfers": trainers.timed(STEPS)}]
        expected = trainers.call("finish")[0]
        for name in names:
            terms = trainers.terms()
            trainers.call("ours", name, name == LOCAL)
            row = {"training": name, **common, "transfers": trainers.timed(STEPS)}
            samples = trainers.call("finish")
            close = all(map(partial(math.isclose, abs_tol=1e-5), samples[0], expected, strict=False))
            exact = close and all(sample == samples[0] for sample in samples)
            rows.append(row | {"elections": trainers.terms() - terms, "exact": exact})
        return rows


PARTS: Mapping[str, Callable[[], list[Row]]] = {
    "training": lambda: measure(SEPARATE, 1.5, LOCAL, REMOTE),
    "training-short": lambda: measure(SEPARATE, 0.5, LOCAL, REMOTE),
    "training-long": lambda: measure(SEPARATE, 4, LOCAL, REMOTE),
    "training-colocated": lambda: measure(COLOCATED, 1.5, LOCAL, REMOTE),
    "training-eight": lambda: measure(EIGHT, 1.5, REMOTE),
}
MUON_PARTS: Mapping[str, Callable[[], list[Row]]] = {"training-muon": lambda: measure(SEPARATE, 1.5, MUON)}

"""Runs a generated loop on two ranks, as forks of this process. It must not have started threads or a client."""

from __future__ import annotations

import contextlib
import copy
import gc
import itertools
import logging
import multiprocessing
import os
import signal
import threading
import time
import traceback
from multiprocessing.connection import wait
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import paramserver.torch
from paramserver.worker.adapters.pytorch.optimizer import deadlocks
from paramserver.worker.cluster import rank_values
from tests.adapters.torch.loops.grammar import BATCHES, Loop, source

WIDTH = 36
"""Each network then has three blocks of 4 KiB."""
TIMEOUT_S = 30
LAG_S = 0.02
LARGE_GATHERS = 9
"""So many gathers of 60 kB per rank exceed 1 MiB."""
MOVED = 0.15
"""The weights move this far in one to three steps."""
INCOMPLETE = "a gather lacks a rank's value"
FORK = multiprocessing.get_context("fork")


class Kill(NamedTuple):
    rank: int
    point: int
    """The number of calls of `reach` before the kill."""
    delay_s: float
    """A delay moves the kill into a call of the optimizer."""


class Run(NamedTuple):
    results: list[dict]
    """The result of each rank, or nothing after an error."""
    error: str
    messages: list[list[str]]
    """The warnings and the caught errors of rank 0, of rank 1, and of the restarted process if there was one."""


class Target(torch.nn.Module):
    def __init__(self, net, large):
        super().__init__()
        self.net = copy.deepcopy(net).requires_grad_(False).eval()
        self.register_buffer("more", torch.zeros(270_000 if large else 1))

    @torch.no_grad()
    def follow(self, net):
        for slow, fast in zip(self.net.parameters(), net.parameters(), strict=True):
            slow.lerp_(fast, 0.2)
        self.more.lerp_(fast.mean(), 0.2)


class Rank(logging.Handler):
    """What a generated loop calls, with `DistributedOptimizer`."""

    def __init__(self, loop: Loop, name: str, rank: int, kill: Kill | None, log: Path) -> None:
        super().__init__()
        self.loop, self.run, self.rank, self.kill, self.log = loop, name, rank, kill, log
        self.points, self.optimizers, self.closing = itertools.count(), [], contextlib.ExitStack()

    def emit(self, record):
        self.caught(record.getMessage())

    def caught(self, message):
        with self.log.open("a") as file:
            print(message, file=file)

    def network(self):
        layers = [torch.nn.Linear(WIDTH, WIDTH), torch.nn.Tanh(), torch.nn.Linear(WIDTH, WIDTH)]
        layers[0].bias.register_hook(lambda _: self.reach())  # A kill may also hit the backward pass.
        return torch.nn.Sequential(*layers)

    def original(self, name, net):
        if getattr(self.loop, name).optimizer == "adam":
            return torch.optim.Adam(net.parameters(), 0.01, eps=1e-3)
        return torch.optim.SGD(net.parameters(), 0.1, momentum=0.5)

    def wrap(self, name, net):
        loop, update = self.loop, getattr(self.loop, name)
        options = {"overlap": loop.overlap, "local_update": loop.local_update, "update_on": loop.update_on}
        options |= {"block_bytes": 4096} if loop.blocks else {}
        options |= {"max_grad_norm": 0.2} if update.clip == "option" else {}
        options |= {"non_finite": paramserver.NonFinite.SKIP} if update.skip == "policy" else {}
        optimizer = paramserver.torch.DistributedOptimizer(
            self.original(name, net), net, name=f"{self.run}-{name}", timeout=TIMEOUT_S, **options
        )
        self.optimizers.append(self.closing.enter_context(optimizer))
        return net, optimizer

    def target(self, net):
        return Target(net, self.loop.target == "large")

    def loader(self):
        return torch.utils.data.DataLoader(range(BATCHES), generator=torch.Generator())

    def batch(self, seen=None):
        inputs = torch.randn(4, WIDTH)
        if seen is not None:
            seen["batches"] += 1
            if self.rank and seen["batches"] == self.loop.nan_at:
                inputs[0, 0] = torch.inf  # Only a part of the first layer's gradient becomes NaN.
        return inputs

    def fixed_batch(self):
        return torch.ones(4, WIDTH)

    def loss(self, inputs, target, net, critic=None):
        outputs = net(inputs) if critic is None else critic(net(inputs))
        return (outputs - (1 if target is None else target.net(inputs) + target.more[0] + 1)).square().mean()

    def weights(self, *nets):
        return torch.cat([one.detach().flatten() for net in nets for one in net.parameters()])

    def has_moved(self, net, start):
        return (self.weights(net) - start).norm() > MOVED

    def is_finite(self, net):
        return bool(torch.stack([one.grad.norm() for one in net.parameters()]).isfinite().all())

    @torch.no_grad()
    def ascend(self, net):
        original = [one.clone() for one in net.parameters()]
        for one in net.parameters():
            one.add_(one.grad)
        return original

    @torch.no_grad()
    def descend(self, net, original):
        for one, values in zip(net.parameters(), original, strict=True):
            one.copy_(values)

    def gather(self, optimizer, iteration):
        large = self.loop.gathers == "large"
        for key in map(str, range(LARGE_GATHERS if large else 1)):
            found = optimizer.model.gather([iteration, bytes(60_000 * large)], step=iteration, key=key)
            if [one[0] for one in found] != [iteration] * 2:
                self.caught(f"{INCOMPLETE} in iteration {iteration}")

    def lag(self):
        time.sleep(LAG_S * (self.rank == self.loop.lagging))

    def reach(self):
        if next(self.points) == (self.kill and self.kill.point):
            timer = threading.Timer(self.kill.delay_s, os.kill, [os.getpid(), signal.SIGKILL])
            timer.start() if self.kill.delay_s else timer.run()

    def result(self, nets, seen):
        steps = [one.model.step for one in self.optimizers]
        return {"weights": self.weights(*nets), "seen": seen, "steps": steps, "points": next(self.points)}


class DdpRank(Rank):
    def wrap(self, name, net):
        if not dist.is_initialized():
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
            dist.init_process_group("gloo", f"file://{self.log.parent}/{self.run}.store", rank=self.rank, world_size=2)
            self.closing.callback(dist.barrier)
        return DistributedDataParallel(net), self.original(name, net)

    def gather(self, optimizer, iteration):
        """Do nothing, because the value does not affect the training."""

    def lag(self):
        """Do nothing, because timing cannot change the result of DDP."""


def _work(job: Rank, result: Path) -> None:
    gc.disable()  # The process ends before a collection would pay off.
    session = job.log.with_name(f"{job.run}.{job.rank}.session")
    os.environ.update(RANK=str(job.rank), WORLD_SIZE="2", PARAMSERVER_SESSION=str(session))
    logging.getLogger("paramserver").addHandler(job)
    deadlocks.PAUSE_S, rank_values.GATHER_WAIT_MS = 0.2, 200
    namespace: dict = {"__name__": "generated"}
    exec(compile(source(job.loop, ported=type(job) is Rank), "loop.py", "exec"), namespace)
    try:
        with job.closing:
            found = namespace["train"](job)
    except Exception as error:
        known = isinstance(error, paramserver.errors.ParameterServerError)
        result.write_text(f"{type(error).__name__}: {error}" if known else traceback.format_exc())
        os._exit(1)
    torch.save(found, result)
    os._exit(0)


def run(loop: Loop, name: str, directory: Path, kill: Kill | None = None, kind: type[Rank] = Rank) -> Run:
    """Run the loop, and restart a killed rank. As under a launcher, the first error ends the job."""
    logs, running, error = [], {}, ""

    def start(rank: int, own: Kill | None) -> None:
        logs.append(directory / f"{name}.{len(logs)}.log")
        logs[-1].touch()
        process = FORK.Process(target=_work, args=(kind(loop, name, rank, own, logs[-1]), directory / f"{name}.{rank}"))
        process.start()
        running[process.sentinel] = rank, process

    try:
        for rank in range(2):
            start(rank, kill if kill and kill.rank == rank else None)
        while running and not error:
            if not (ended := wait(list(running), 3 * TIMEOUT_S)):
                error = "the job hangs"
                break
            rank, process = running.pop(ended[0])
            process.join()
            if process.exitcode == -signal.SIGKILL and kill and len(logs) == 2:
                start(rank, None)
            elif process.exitcode:
                error = (directory / f"{name}.{rank}").read_text() if process.exitcode == 1 else "a rank crashed"
    finally:
        for _, process in running.values():
            process.kill()
            process.join()
    results = [] if error else [torch.load(directory / f"{name}.{rank}") for rank in range(2)]
    return Run(results, error, [log.read_text().splitlines() for log in logs])

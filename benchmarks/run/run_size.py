"""Measures what storing and failures cost a DDP job whose state has a realistic size. This module is also the worker.

The ranks train with AdamW on an emulated accelerator: a step takes one second, and changes every value of the state.
The job first runs without faults for some uploads or copies. Rank 1, or its host, then fails at random
steps. Both systems spend 2% of the time on storing throughout, so every failure costs as much as an isolated one.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from statistics import fmean, median_low
from typing import Any

from benchmarks.common.results import rounded
from benchmarks.recipe.jobs import ENVIRONMENT
from paramserver.lab.cluster import PARAMSERVER, wait_for
from paramserver.lab.hosts import Hosts
from paramserver.processes.child import Child

TENSORS, ROUNDS, VICTIM = 48, 3, 1
WARM_UP_STEPS, CALIBRATION_STEPS = 5, 10
TIMEOUT_S = 1800
Record = dict[str, Any]


@dataclass(frozen=True)
class Settings:
    system: str = "run"
    """`run` or `async_save`."""
    hosts: int = 1
    """One machine has two ranks. Otherwise, each emulated host has one rank and one server."""
    megabytes: int = 1490
    step_s: float = 1.0
    time_share: float = 0.02
    uploads: int = 2
    copies: int = 0
    """The speed is measured over this many durable versions, followed by this many copies."""
    kills: int = 2
    losses: int = 0


class _Job:
    def __init__(self, settings: Settings, stack: contextlib.ExitStack) -> None:
        self.directory = directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paramserver-run-")))
        (directory / "steps").touch()
        (directory / "secret").touch(0o600)
        (directory / "secret").write_text(secrets.token_hex(32))
        hosts = stack.enter_context(Hosts(settings.hosts)) if settings.hosts > 1 else None
        script = [sys.executable, "-m", __spec__.name, "--worker", str(directory)]
        script += [f"--{name.replace('_', '-')}={value}" for name, value in asdict(settings).items()]
        environment, self.launchers = ENVIRONMENT | {"PARAMSERVER_STORAGE": str(directory / "runs")}, []
        self.workers = 1 if hosts else 2
        for host in range(settings.hosts):
            line = [*PARAMSERVER, "launch", "--restart-together", "--max-restarts", "99"]
            line += ["--local-servers", str(directory / f"disk-{host}"), "-n", str(self.workers)]
            if hosts:
                line += ["--hosts", ",".join(map(hosts.address, range(hosts.count))), "--node-rank", str(host)]
                line = hosts.command(host, [*line, "--secret-file", str(directory / "secret")])
            launcher = Child(
                f"launcher {host}", [*line, "--", *script], directory / f"{host}.log", environment=environment
            )
            stack.callback(launcher.kill)
            launcher.start()
            self.launchers.append(launcher)

    def records(self) -> list[Record]:
        return list(map(json.loads, (self.directory / "steps").read_text().split("\n")[:-1]))

    def first(self, wanted: Callable[[Record], bool]) -> Record:
        def found() -> Record | None:
            for launcher in (one for one in self.launchers if not one.running):
                raise RuntimeError(launcher.last_words())
            return next(filter(wanted, self.records()), None)

        return wait_for(found, "a step", TIMEOUT_S, poll_s=0.1)

    def reach(self, step: int, after: float = 0) -> Record:
        return self.first(lambda one: one["step"] >= step and one["time"] > after)

    def following(self, now: Record, key: str) -> Record:
        return self.first(lambda one: one[key] > now[key])

    def settled(self) -> Record:
        """Wait until every rank has a standby for a warm restart, as in a long job. Return the current step."""
        for launcher in self.launchers:
            wait_for(lambda one=launcher: one.output().count("has a standby") >= self.workers, "standbys", TIMEOUT_S)
        return self.records()[-1]

    def lose_host(self) -> None:
        """Kill the launcher with its worker and its server, erase its disk, and run its command again."""
        launcher = self.launchers[VICTIM]
        launcher.kill()
        wait_for(lambda: "was killed, so its workers" in launcher.output(), "the host to be down", TIMEOUT_S)
        shutil.rmtree(self.directory / f"disk-{VICTIM}")
        launcher.start()


def _phases(number: int, count: int, kind: str) -> list[float]:
    """Return when this round's failures happen, as fractions of the time between two copies.

    The failures of `ROUNDS` rounds fall into equal parts of that time, so that few of them give an accurate mean.
    """
    draw, total = random.Random(f"{kind} {number // ROUNDS}"), ROUNDS * count
    return [(part + draw.random()) / total for part in draw.sample(range(total), total)][number % ROUNDS :: ROUNDS]


def measure(number: int, settings: Settings) -> dict[str, Any]:
    import psutil

    with contextlib.ExitStack() as stack:
        shared_before, job = psutil.virtual_memory().shared, _Job(settings, stack)
        now = job.first(lambda one: one["durable"] and one["step"] >= WARM_UP_STEPS)
        now = begin = job.following(now, "copied") if settings.copies else now
        for key in ["durable"] * settings.uploads + ["copied"] * settings.copies:
            now = job.following(now, key)
        quiet = job.records()[begin["step"] : now["step"] + 1]
        times = [b["time"] - a["time"] for a, b in itertools.pairwise(quiet)]
        copies = sorted({one["copied"] for one in quiet})
        period = median_low(b - a for a, b in itertools.pairwise(copies))
        result = asdict(settings) | {
            "steps": len(times),
            "speed": rounded(settings.step_s / fmean(times)),
            "interval": period,
            "pause_s": rounded(median_low({one["copied"]: one["pause_s"] for one in quiet}.values())),
        }
        if settings.system == "run":
            result["copies_bytes"] = psutil.virtual_memory().shared - shared_before
        counts = ("worker", settings.kills), ("host", settings.losses)
        # In ascending order, the repeated steps of one failure are also the wait for the next.
        failures = sorted((phase, kind) for kind, count in counts for phase in _phases(number, count, kind))
        for phase, kind in failures:
            now = job.settled()
            wait = (now["copied"] + int(phase * period) - now["step"]) % period or period
            killed = job.reach(now["step"] + wait, now["time"])
            os.kill(killed["pid"], signal.SIGKILL) if kind == "worker" else job.lose_host()
            resumed = job.first(lambda one, old=killed: one["time"] > old["time"] and one["pid"] != old["pid"])
            now, repeated = job.reach(killed["step"], resumed["time"] - 1e-3), killed["step"] - resumed["step"]
            failure = {"cost_s": now["time"] - killed["time"], "restart_s": resumed["time"] - killed["time"]}
            failure = {key: rounded(one) for key, one in failure.items()} | {"repeated": repeated}
            result.setdefault(kind, []).append(failure)
        if settings.system == "run" and settings.hosts == 1:
            job.reach(now["step"] + 2)
            time.sleep(settings.step_s / 2)
            began = time.time()
            os.kill(job.launchers[0].pid, signal.SIGTERM)
            job.launchers[0].wait(TIMEOUT_S)
            stored = json.loads((job.directory / "stored").read_text())
            assert stored["step"] > now["step"] + 2, job.launchers[0].last_words()
            result["sigterm_s"] = rounded(stored["time"] - began)
            result["write_s"] = _plain_write(job.directory, settings.megabytes)
    return result


ROWS = {
    "one_machine": Settings(),
    "three_hosts": Settings(hosts=3, uploads=0, copies=3, losses=2),
    "three_hosts_async_save": Settings("async_save", hosts=3, uploads=1, losses=2),
}


def _plain_write(directory: Path, megabytes: int) -> float:
    piece, began = os.urandom(10**7), time.monotonic()
    with open(directory / "plain", "wb") as file:
        file.writelines(piece for _ in range(megabytes // 10))
        file.flush()
        os.fsync(file.fileno())
    return rounded(time.monotonic() - began)


def _async_save_steps(net: Any, optimizer: Any, directory: Path, settings: Settings) -> Iterator[Record]:
    """Save with one stager, which reuses its buffers. The second and third save show which interval costs 2%."""
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    def state() -> dict[str, Any]:
        return dict(zip(("net", "optimizer"), get_state_dict(net, optimizer), strict=True))

    # The optimizer changes the state at once, so staging cannot overlap with the step.
    stager, group = DefaultStager(StagingOptions(False, False, False, False)), dist.new_group(backend="gloo")
    first = max((int(one.parent.name) for one in directory.glob("saved/*/.metadata")), default=0)
    if first:
        dcp.load(loaded := state(), checkpoint_id=directory / f"saved/{first}")
        set_state_dict(net, optimizer, model_state_dict=loaded["net"], optim_state_dict=loaded["optimizer"])
    every = int((directory / "every").read_text()) if first else 0
    saving, due, durable, copied, pause_s, starts = None, first + (every or 2), first, first, 0.0, []
    for step in itertools.count(first):
        if step == due:
            starts.append(time.time())
            if not every and len(starts) == 4:
                delay = torch.tensor((starts[3] - starts[1]) / 2 / settings.step_s - CALIBRATION_STEPS)
                dist.broadcast(delay, 0)
                every = max(CALIBRATION_STEPS, round(float(delay) / settings.time_share))
                (directory / "every").write_text(str(every))
            if saving is not None:
                saving.result()
            place = directory / f"saved/{step}"
            saving = dcp.async_save(state(), checkpoint_id=place, process_group=group, async_stager=stager)
            due, copied, pause_s = step + (every or CALIBRATION_STEPS), step, time.time() - starts[-1]
        durable = copied if every and saving is not None and saving.done() else durable
        yield {"step": step, "durable": durable, "copied": copied, "pause_s": pause_s}


def _run_steps(net: Any, optimizer: Any, directory: Path, settings: Settings) -> Iterator[Record]:
    import torch.distributed as dist

    from paramserver.torch import Run
    from paramserver.worker.adapters.pytorch.run.job import pacing

    def stored(*_: object) -> None:
        if dist.get_rank() == 0:
            (directory / "stored").write_text(json.dumps({"step": run.durable_step, "time": time.time()}))
        dist.barrier()
        os._exit(0)

    # A run copies more often for some minutes after a restart, which would make all but the first failure cheaper.
    pacing.TIME_SHARE_AFTER_RESTART = pacing.TIME_SHARE = settings.time_share
    run = Run("large", net=net, optimizer=optimizer)
    signal.signal(signal.SIGTERM, stored)
    copied, pause_s = run.step, 0.0
    for step in run.steps(10**9):
        if pause_s != run._job.pause_s:
            copied, pause_s = step, run._job.pause_s
        yield {"step": step, "durable": run.durable_step, "copied": copied, "pause_s": pause_s}


def _worker(directory: Path, settings: Settings) -> None:
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo")
    size = settings.megabytes * 10**6 // 12 // TENSORS
    net = torch.nn.ParameterList(torch.randn(size) for _ in range(TENSORS))
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3, fused=True)
    gradient = torch.randn(size * 2)  # It is equal on all ranks, as after an all-reduce on a fast network.
    for index, one in enumerate(net):
        one.grad = gradient[index : index + size]
    steps = {"run": _run_steps, "async_save": _async_save_steps}[settings.system]
    for record in steps(net, optimizer, directory, settings):
        began = time.time()
        if dist.get_rank() == VICTIM:
            with open(directory / "steps", "a") as file:
                print(json.dumps(record | {"time": began, "pid": os.getpid()}), file=file)
        optimizer.step()
        time.sleep(max(0, began + settings.step_s - time.time()))
        dist.barrier()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.run.run_size", description=__doc__)
    for field in fields(Settings):
        parser.add_argument(f"--{field.name.replace('_', '-')}", type=type(field.default), default=field.default)
    parser.add_argument("--round", type=int, default=0)
    parser.add_argument("--worker", type=Path, help=argparse.SUPPRESS)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that `measure` ends its processes
    arguments = vars(parser.parse_args())
    place, number = arguments.pop("worker"), arguments.pop("round")
    if place:
        _worker(place, Settings(**arguments))
    else:
        print(json.dumps(measure(number, Settings(**arguments))))

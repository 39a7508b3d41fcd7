"""Measures what storing and failures cost a DDP job whose state has a realistic size. This module is also the worker.

Two ranks train with AdamW on an emulated accelerator: a step takes one second, and changes every value of the state.
The job first runs without faults. Rank 1 is then killed at random steps, and finally the launcher receives SIGTERM.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.recipe.jobs import ENVIRONMENT
from benchmarks.recipe.summary import rounded
from paramserver.lab.cluster import PARAMSERVER, wait_for

TENSORS, STEP_S, WARM_UP = 48, 1.0, 5
TIMEOUT_S = 300


def measure(
    seed: int, megabytes: int = 1490, every: int = 0, quiet: int = 45, kills: int = 5, gap: int = 15
) -> dict[str, Any]:
    """Use `Run`, or `async_save` every `every` steps. After `quiet` steps, each kill follows up to `gap` new steps."""
    import psutil

    draw, costs, restarts, peak = random.Random(seed), [], [], 0
    with tempfile.TemporaryDirectory(prefix="paramserver-run-") as directory, contextlib.ExitStack() as stack:
        command = [*PARAMSERVER, "launch", "--restart-together", "-n", "2", "--max-restarts", str(kills + 1)]
        command += ["--local-servers", f"{directory}/state", "--", sys.executable, "-m", __spec__.name]
        command += ["--worker", directory, "--megabytes", str(megabytes), "--every", str(every)]
        log = stack.enter_context(open(f"{directory}/log", "w"))
        shared_before = psutil.virtual_memory().shared
        launcher = psutil.Popen(command, env=os.environ | ENVIRONMENT, stdout=log, stderr=subprocess.STDOUT)
        stack.callback(lambda: launcher.poll() is None and (launcher.kill(), launcher.wait()))
        (path := Path(directory, "steps")).touch()

        def records() -> list[dict[str, Any]]:
            return list(map(json.loads, path.read_text().split("\n")[:-1]))

        def reach(step: int, after: float = 0) -> dict[str, Any]:
            def found() -> dict[str, Any] | None:
                if launcher.poll() is not None:
                    raise RuntimeError(Path(log.name).read_text()[-3000:])
                return next((one for one in records() if one["step"] >= step and one["time"] > after), None)

            nonlocal peak
            record = wait_for(found, f"step {step}", TIMEOUT_S, poll_s=0.1)
            servers = [one for one in launcher.children() if "--data-dir" in one.cmdline()]
            peak = max(peak, sum(one.memory_info().rss for one in servers))
            return record

        now = reach(WARM_UP + quiet)
        times = [b["time"] - a["time"] for a, b in pairwise(records()[WARM_UP:])]
        shared = psutil.virtual_memory().shared - shared_before
        for _ in range(kills):
            killed = reach(now["step"] + draw.randint(1, gap))
            os.kill(killed["pid"], signal.SIGKILL)
            now = reach(killed["step"], time.time())
            costs.append(rounded(now["time"] - killed["time"]))
            restarts.append(rounded(reach(0, killed["time"])["time"] - killed["time"]))
        result = {"megabytes": megabytes, "every": every, "steps": len(times), "speed": rounded(STEP_S / fmean(times))}
        result |= {
            "longest_step_s": rounded(max(times)),
            "kill_s": costs,
            "restart_s": restarts,
            "servers_bytes": peak,
            "copies_bytes": shared,
        }
        if not every:
            reach(now["step"] + 4)
            time.sleep(STEP_S / 2)
            began = time.time()
            launcher.terminate()
            launcher.wait()
            stored = json.loads(Path(directory, "stored").read_text())
            assert stored["step"] > now["step"] + 4, Path(log.name).read_text()[-3000:]
            result |= {"sigterm_s": rounded(stored["time"] - began), "write_s": _plain_write(directory, megabytes)}
    return result


ROWS = {
    "run_size": measure,
    "run_size_async_save": partial(measure, every=15, quiet=30, kills=3, gap=15),
    "run_size_300": partial(measure, megabytes=300, quiet=20, kills=1, gap=1),
    "run_size_3000": partial(measure, megabytes=3000, quiet=65, kills=1, gap=1),
}


def _plain_write(directory: str, megabytes: int) -> float:
    piece, began = os.urandom(10**7), time.monotonic()
    with open(f"{directory}/plain", "wb") as file:
        file.writelines(piece for _ in range(megabytes // 10))
        file.flush()
        os.fsync(file.fileno())
    return rounded(time.monotonic() - began)


def _checkpointed_steps(net: Any, optimizer: Any, directory: str, every: int) -> Iterator[int]:
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    def state() -> dict[str, Any]:
        return dict(zip(("net", "optimizer"), get_state_dict(net, optimizer), strict=True))

    group, saving = dist.new_group(backend="gloo"), None
    first = max((int(one.parent.name) for one in Path(directory).glob("saved/*/.metadata")), default=0)
    if first:
        dcp.load(loaded := state(), checkpoint_id=f"{directory}/saved/{first}")
        set_state_dict(net, optimizer, model_state_dict=loaded["net"], optim_state_dict=loaded["optimizer"])
    for step in range(first, 10**9):
        yield step
        if (step + 1) % every == 0:
            if saving is not None:
                saving.result()
            saving = dcp.async_save(state(), checkpoint_id=f"{directory}/saved/{step + 1}", process_group=group)


def _worker(directory: str, megabytes: int, every: int) -> None:
    import torch
    import torch.distributed as dist

    from paramserver.torch import Run

    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo")
    size = megabytes * 10**6 // 12 // TENSORS
    net = torch.nn.ParameterList(torch.randn(size) for _ in range(TENSORS))
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3, fused=True)
    gradient = torch.randn(size * 2)  # It is equal on both ranks, as after an all-reduce on a fast network.
    for index, one in enumerate(net):
        one.grad = gradient[index : index + size]
    if every:
        steps = _checkpointed_steps(net, optimizer, directory, every)
    else:
        run = Run("large", net=net, optimizer=optimizer)
        steps = run.steps(10**9)

        def stored(*_: object) -> None:
            if dist.get_rank() == 0:
                Path(directory, "stored").write_text(json.dumps({"step": run.durable_step, "time": time.time()}))
            dist.barrier()
            os._exit(0)

        signal.signal(signal.SIGTERM, stored)
    for step in steps:
        began = time.time()
        if dist.get_rank() == 1:
            with open(f"{directory}/steps", "a") as file:
                print(json.dumps({"step": step, "time": began, "pid": os.getpid()}), file=file)
        optimizer.step()
        time.sleep(max(0, began + STEP_S - time.time()))
        dist.barrier()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.run.run_size", description=__doc__)
    for flag, default in {"seed": 0, "megabytes": 1490, "every": 0, "quiet": 45, "kills": 5, "gap": 15}.items():
        parser.add_argument(f"--{flag}", type=int, default=default)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    arguments = vars(parser.parse_args())
    if place := arguments.pop("worker"):
        _worker(place, arguments["megabytes"], arguments["every"])
    else:
        print(json.dumps(measure(**arguments)))

"""Processes of `torch.distributed` that run the functions of a test module, so that PyTorch loads only once."""

from __future__ import annotations

import functools
import multiprocessing
import os
import runpy
import subprocess
import traceback
from datetime import timedelta
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path

from tests.adapters import devices

# isort: split
import torch
import torch.distributed as dist

from paramserver.processes.child import tied
from paramserver.worker import plain_data
from tests.adapters.forked.python import python

ROOT = Path(__file__).parents[3]
GROUPS = ((0, 1), (2, 3), (0, 1, 2))


@functools.cache
def groups():
    size = dist.get_world_size()
    return {ranks: dist.new_group(list(ranks)) for ranks in GROUPS if max(ranks) < size}


def own_group(layout):
    """The position of this process's group in the layout, and the group; None if the process is alone or unused."""
    for index, ranks in enumerate(layout):
        if dist.get_rank() in ranks:
            return index, groups().get(tuple(ranks))
    return None, None


def _serve(rank, size, store):
    runpy.run_module("tests.mutations.startup.sitecustomize")  # A fork has not run it with its own environment.
    pipe = Connection(os.dup(0))
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    if devices.CUDA:
        torch.cuda.set_device(devices.of_process(rank))
    dist.init_process_group(devices.backend(size), f"file://{store}", timedelta(seconds=100), size, rank)
    groups()
    while True:
        module, name, arguments = plain_data.loads(pipe.recv_bytes())
        try:
            with torch.random.fork_rng():
                outcome = {"result": getattr(import_module(module), name)(**arguments)}
        except Exception as error:
            outcome = {"error": f"{type(error).__name__}: {error}", "trace": traceback.format_exc()}
        pipe.send_bytes(plain_data.dumps(outcome, name, 1 << 26))


class Processes:
    def __init__(self, size: int, directory: Path) -> None:
        self._pipes, self._children = [], []
        for rank in range(size):
            ours, theirs = multiprocessing.Pipe()
            code = f"from {__name__} import _serve; _serve({rank}, {size}, {str(directory / 'store')!r})"
            command, environment = tied([python(), "-c", code]), os.environ | {"PARAMSERVER_TEST_RANK": str(rank)}
            with theirs:
                self._children.append(subprocess.Popen(command, stdin=theirs, env=environment, cwd=ROOT))
            self._pipes.append(ours)

    def start(self, function, **arguments) -> None:
        for pipe in self._pipes:
            pipe.send_bytes(plain_data.dumps([function.__module__, function.__name__, arguments], "call", 1 << 20))

    def outcome(self, rank: int) -> dict:
        return plain_data.loads(self._pipes[rank].recv_bytes())

    def attempt(self, function, **arguments) -> list[dict]:
        self.start(function, **arguments)
        return [self.outcome(rank) for rank in range(len(self._pipes))]

    def run(self, function, **arguments) -> list:
        outcomes = self.attempt(function, **arguments)
        assert not [outcome["trace"] for outcome in outcomes if "error" in outcome], next(
            filter(None, map(_trace, outcomes))
        )
        return [outcome["result"] for outcome in outcomes]

    def errors(self, function, **arguments) -> list[str]:
        return [outcome.get("error", "") for outcome in self.attempt(function, **arguments)]

    def close(self) -> None:
        for child in self._children:
            child.kill()
            child.wait()


def _trace(outcome):
    return outcome.get("trace")

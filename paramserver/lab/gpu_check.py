"""Checks the PyTorch adapter on a CUDA device, with one local server.

If the adapter forgets to synchronize with the device, the results are wrong only while the device lags behind the host.
Each test case therefore keeps the device busy. In each step, it stores copies of the gradients and weights on the
device. It checks them against plain SGD only after the last step, because an earlier check would let the device catch
up. The last case does the same for `Run`: it resumes from a version that was copied while the device was busy.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import warnings
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch

from paramserver.errors import ParameterServerError
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.adapters.pytorch.optimizer.api import DistributedOptimizer
from paramserver.worker.adapters.pytorch.run.api import Run
from paramserver.worker.adapters.pytorch.run.store.slots import Buffer

STEPS = 4
LAYERS, WIDTH = 5, 1024
"""The network is large enough for its gradients to fill several buckets."""
RATE = 0.125
"""The learning rate is a power of two, so SGD rounds only once and its results are bit-identical everywhere."""
BUSY_CYCLES = 20_000_000


class Case(NamedTuple):
    name: str
    options: dict[str, Any]
    dtype: torch.dtype = torch.float32
    own_stream: bool = False


CASES = (
    Case("default", {}),
    Case("bfloat16", {}, dtype=torch.bfloat16),
    Case("another stream", {}, own_stream=True),
    Case("overlap=False", {"overlap": False}),
    Case("local_update=True", {"local_update": True}),
)


def check(device: torch.device) -> Iterator[tuple[str, str]]:
    """Yield the name of each case and its problem, which is empty if it passed. Raises ProcessError."""
    cases: dict[str, Callable[..., str]] = {case.name: functools.partial(_run, case) for case in CASES}
    cases["Run"] = _resume
    with Cluster(1, options=ServerOptions(private=True)) as cluster:
        for number, (name, run) in enumerate(cases.items()):
            try:
                problem = run(device, name=f"check{number}", servers=cluster.endpoints)
            except (RuntimeError, ParameterServerError) as error:
                problem = f"{type(error).__name__}: {error}"
            yield name, problem


def _resume(device: torch.device, **place: Any) -> str:
    with contextlib.closing(Buffer()) as buffer:
        buffer.memory(1, device)
        if not buffer.locked:
            return "CUDA cannot page-lock host memory, so each copy of the state would stall training"
    logging.disable(logging.WARNING)  # The run would warn about the interruption, which is intended.
    try:
        expected, found = (_train(device, first, **place) for first in (0, STEPS - 1))
    finally:
        logging.disable(logging.NOTSET)
    if found is None or expected is None:
        return f"the run did not resume at step {STEPS - 1}"
    differs = (name for name in expected if not torch.equal(found[name], expected[name]))
    return next((f"parameter {name!r} differs after a restart" for name in differs), "")


def _train(device: torch.device, first: int, **place: Any) -> dict[str, torch.Tensor] | None:
    """Train from step `first`, and return the weights. The last step overlaps the copy of the one before it."""
    torch.manual_seed(first)
    net = torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.Dropout(), torch.nn.Linear(WIDTH, 1)).to(device)
    optimizer = torch.optim.AdamW(net.parameters())
    run = Run(net=net, optimizer=optimizer, every=STEPS - 1, storage="servers", timeout=120, **place)
    with run, contextlib.suppress(InterruptedError):
        if run.step != first:
            return None
        for step in run.steps(STEPS + 1):
            optimizer.zero_grad()
            net(torch.randn(4, WIDTH, device=device)).square().sum().backward()
            with torch.cuda.device(device):
                torch.cuda._sleep(BUSY_CYCLES)
            optimizer.step()
            if step == STEPS - 1:
                run.flush()  # This waits for the upload. The current step is not stored, because of the exception.
                raise InterruptedError
    return {name: one.detach() for name, one in net.named_parameters()}


def _run(case: Case, device: torch.device, **place: Any) -> str:
    with torch.cuda.device(device), torch.cuda.stream(torch.cuda.Stream(device) if case.own_stream else None):
        return _compare_with_sgd(case, device, **place)


def _compare_with_sgd(case: Case, device: torch.device, **place: Any) -> str:
    torch.manual_seed(0)
    net = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))).to(device, case.dtype)
    expected = {name: one.detach().to("cpu", torch.float32) for name, one in net.named_parameters()}
    gradients: dict[str, list[torch.Tensor]] = {name: [] for name in expected}
    for name, parameter in net.named_parameters():
        parameter.register_hook(lambda gradient, found=gradients[name]: _record(gradient, found))
    weights = []
    sgd = torch.optim.SGD(net.parameters(), lr=RATE)
    with DistributedOptimizer(sgd, net, rank=0, ranks=1, timeout=120, **place, **case.options) as optimizer:
        for _ in range(STEPS):
            optimizer.zero_grad()
            loss = net(torch.randn(4, WIDTH, device=device, dtype=case.dtype)).square().sum()
            with contextlib.nullcontext() if case.options.get("local_update") else _without_waiting():
                loss.backward()
            optimizer.step()
            weights.append({name: one.detach().clone() for name, one in net.named_parameters()})
    for step, found in enumerate(weights):
        for name, values in expected.items():
            values.sub_(RATE * gradients[name][step].cpu().float())
            if not torch.equal(found[name].cpu(), values.to(case.dtype)):
                return f"parameter {name!r} differs from the result of SGD after step {step}"
    return ""


def _record(gradient: torch.Tensor, found: list[torch.Tensor]) -> None:
    torch.cuda._sleep(BUSY_CYCLES)
    found.append(gradient.clone())


@contextlib.contextmanager
def _without_waiting() -> Iterator[None]:
    """Make PyTorch raise a RuntimeError for any operator that makes the host wait for the device."""
    with warnings.catch_warnings(action="ignore"):  # PyTorch warns that this mode is a prototype.
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode("default")

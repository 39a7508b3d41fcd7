"""Checks the PyTorch adapter on a CUDA device, with one local server.

If the adapter forgets to synchronize with the device, the results are wrong only while the device lags behind the host.
Each test case therefore keeps the device busy. In each step, it stores copies of the gradients and weights on the
device. It checks them against plain SGD only after the last step, because an earlier check would let the device catch
up.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from paramserver.lab.cluster import Cluster
from paramserver.worker.adapters.pytorch.optimizer.api import DistributedOptimizer
from paramserver.worker.errors import ParameterServerError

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
    with Cluster(1) as cluster:
        for number, case in enumerate(CASES):
            try:
                with torch.cuda.stream(torch.cuda.Stream(device) if case.own_stream else None):
                    problem = _run(case, device, name=f"check{number}", servers=cluster.endpoints)
            except (RuntimeError, ParameterServerError) as error:
                problem = f"{type(error).__name__}: {error}"
            yield case.name, problem


def _run(case: Case, device: torch.device, **place: Any) -> str:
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

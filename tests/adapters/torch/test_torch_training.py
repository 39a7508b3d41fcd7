"""Compares `paramserver.torch` on real servers with single-process PyTorch, and runs the example under SIGKILL."""

from __future__ import annotations

import copy
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.torch import DistributedOptimizer
from tests.adapters.forked.python import python
from tests.adapters.loop_warnings import loop_warnings
from tests.sampling import sample

ROOT = Path(__file__).parents[3]
STEPS = 200
LAUNCHED_STEPS = 150
BATCH = 16
TIMEOUT_S = 60


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    torch.set_num_threads(1)
    with Cluster() as running:
        running.start()
        yield running


def net_of(seed: int = 3) -> torch.nn.Sequential:
    torch.manual_seed(seed)
    return torch.nn.Sequential(
        torch.nn.Conv2d(1, 8, 3, padding=1),
        torch.nn.ReLU(),
        torch.nn.MaxPool2d(2),
        torch.nn.Conv2d(8, 16, 3, padding=1),
        torch.nn.ReLU(),
        torch.nn.Flatten(),
        torch.nn.Linear(16 * 16, 64),
        torch.nn.ReLU(),
        torch.nn.Linear(64, 10),
    )


def loss_of(net: torch.nn.Module, step: int, rank: int) -> torch.Tensor:
    rng = torch.Generator().manual_seed(100 * step + rank)
    labels = torch.randint(10, (BATCH,), generator=rng)
    shapes = torch.randn(10, 1, 8, 8, generator=torch.Generator().manual_seed(1))
    images = shapes[labels] + torch.randn(BATCH, 1, 8, 8, generator=rng)
    return torch.nn.functional.cross_entropy(net(images), labels)


def distances(net: torch.nn.Module, other: torch.nn.Module) -> dict[str, float]:
    """Return each tensor's distance from the other module's tensor, relative to that tensor's norm."""
    theirs = dict(other.named_parameters())
    return {name: ((mine - theirs[name]).norm() / theirs[name].norm()).item() for name, mine in net.named_parameters()}


Run = tuple[list[torch.nn.Module], list[list[float]]]
"""Each rank's network, and its losses step by step."""


def our_run(servers: str, name: str, ours: OptimizerSpec, ranks: int, schedule: bool) -> Run:
    nets = [net_of(seed=3 + rank) for rank in range(ranks)]  # Each rank starts with different weights.
    losses: list[list[float]] = [[] for _ in range(ranks)]
    failed: list[BaseException] = []

    def run(rank: int) -> None:
        net = nets[rank]
        try:
            with DistributedOptimizer(
                ours, net.named_parameters(), name=name, servers=servers, rank=rank, ranks=ranks
            ) as optimizer:
                scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 60, 0.5) if schedule else None
                for step in range(STEPS):
                    optimizer.zero_grad()
                    loss = loss_of(net, step, rank)
                    loss.backward()
                    losses[rank].append(loss.item())
                    optimizer.step()
                    if scheduler is not None:
                        scheduler.step()
        except BaseException as error:
            failed.append(error)

    threads = [threading.Thread(target=run, args=(rank,)) for rank in range(ranks)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(2 * TIMEOUT_S)
    if failed:
        raise failed[0]
    return nets, losses


def reference_run(make: Callable[..., torch.optim.Optimizer], ranks: int, schedule: bool) -> Run:
    net = net_of()
    losses: list[list[float]] = [[] for _ in range(ranks)]
    optimizer = make(net.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 60, 0.5) if schedule else None
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in range(ranks):
            loss = loss_of(net, step, rank)
            (loss / ranks).backward()  # the averaged gradient
            losses[rank].append(loss.item())
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
    return [net], losses


def reference_adamw(of: Iterator[torch.nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(of, lr=1e-3, weight_decay=0.1)


LONG = pytest.mark.long


@pytest.mark.parametrize("ranks", sample([2, 1], 1))
@pytest.mark.parametrize(
    ("name", "ours", "theirs", "schedule"),
    [
        pytest.param("sgd", paramserver.sgd(0.05), lambda of: torch.optim.SGD(of, lr=0.05), False, marks=LONG),
        pytest.param("adam", paramserver.adam(1e-3), lambda of: torch.optim.Adam(of, lr=1e-3), False, marks=LONG),
        ("adamw-scheduled", paramserver.adamw(1e-3, weight_decay=0.1), reference_adamw, True),
        pytest.param("adamw", paramserver.adamw(1e-3, weight_decay=0.1), reference_adamw, False, marks=LONG),
        pytest.param("scheduled", paramserver.adam(1e-3), lambda of: torch.optim.Adam(of, lr=1e-3), True, marks=LONG),
    ],
)
def test_training_matches_single_process_pytorch(
    name: str,
    ours: OptimizerSpec,
    theirs: Callable[..., torch.optim.Optimizer],
    schedule: bool,
    ranks: int,
    servers: str,
) -> None:
    """Over 200 float32 steps, every loss and every final tensor matches within a relative error of 1e-5."""
    nets, losses = our_run(servers, f"{name}-{ranks}", ours, ranks, schedule)
    (reference,), expected = reference_run(theirs, ranks, schedule)
    assert losses == [pytest.approx(of_rank, rel=1e-5) for of_rank in expected]
    for net in nets:
        distance_by_name = distances(net, reference)
        assert max(distance_by_name.values()) <= 1e-5, distance_by_name
    assert all(
        distances(net, nets[0])[parameter_name] == 0 for net in nets for parameter_name in distances(net, nets[0])
    )
    moved = distances(net_of(), reference)
    assert min(moved.values()) > 1e-2, "training must change every tensor"


def test_schedule_continues_after_a_restart(cluster: Cluster) -> None:
    """The rate changes every ten steps, and the job restarts at step 25. After 45 steps, the weights match PyTorch."""

    def rate(step: int) -> float:
        return 1.0 / (1 + step // 10)

    net = net_of()
    for first, last in ((0, 25), (25, 45)):
        torch.manual_seed(first)
        with torch.no_grad():
            for parameter in net.parameters() if first else ():
                parameter.zero_()
        with DistributedOptimizer(
            paramserver.adam(1e-3), net.named_parameters(), name="again", servers=cluster.endpoints
        ) as optimizer:
            assert optimizer.model.step == first
            assert optimizer.param_groups[0]["lr"] == pytest.approx(1e-3 * rate(max(first - 1, 0)))
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate, last_epoch=first - 1)
            for step in range(first, last):
                optimizer.zero_grad()
                loss_of(net, step, 0).backward()
                optimizer.step()
                scheduler.step()
    reference = net_of()
    theirs = torch.optim.Adam(reference.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.LambdaLR(theirs, rate)
    for step in range(45):
        theirs.zero_grad()
        loss_of(reference, step, 0).backward()
        theirs.step()
        scheduler.step()
    distance_by_name = distances(net, reference)
    assert max(distance_by_name.values()) <= 1e-5, distance_by_name


def test_rank_with_different_shapes_is_rejected(cluster: Cluster) -> None:
    """Rank 1 has 11 outputs instead of 10. The error names the tensor and both sizes."""
    net, other = net_of(), net_of()
    other[8] = torch.nn.Linear(64, 11)
    options = {"name": "shapes", "servers": cluster.endpoints, "ranks": 2}
    with DistributedOptimizer(paramserver.sgd(0.1), net.named_parameters(), rank=0, **options):
        with pytest.raises(errors.SpecMismatch) as caught:
            DistributedOptimizer(paramserver.sgd(0.1), other.named_parameters(), rank=1, **options)
    assert "8.bias" in str(caught.value)
    assert "10" in str(caught.value)
    assert "11" in str(caught.value)


def test_clipping_can_be_turned_on_and_off_for_a_model_without_groups(cluster: Cluster) -> None:
    net, reference = net_of(), net_of()
    plain = torch.optim.SGD(reference.parameters(), lr=0.1, momentum=0.9)
    for step, limit in enumerate((None, 0.01, None)):
        options = {"name": "clipped later", "servers": cluster.endpoints, "max_grad_norm": limit}
        with DistributedOptimizer(paramserver.momentum(0.1), net.named_parameters(), **options) as optimizer:
            optimizer.zero_grad()
            loss_of(net, step, 0).backward()
            optimizer.step()
        plain.zero_grad()
        loss_of(reference, step, 0).backward()
        torch.nn.utils.clip_grad_norm_(reference.parameters(), limit or float("inf"))
        plain.step()
    assert max(distances(net, reference).values()) <= 1e-5


def test_a_model_without_groups_starts_from_the_moments_of_a_checkpoint(cluster: Cluster) -> None:
    reference, options = net_of(), {"name": "moments", "servers": cluster.endpoints}
    plain = torch.optim.Adam(reference.parameters(), lr=0.01)
    loss_of(reference, 0, 0).backward()
    plain.step()
    net = copy.deepcopy(reference)
    DistributedOptimizer(paramserver.adam(0.01), net.named_parameters(), **options).close()
    with DistributedOptimizer(torch.optim.Adam(net.parameters(), lr=0.01), net, **options) as optimizer:
        optimizer.load_state_dict(copy.deepcopy(plain.state_dict()))
        for module, one in ((net, optimizer), (reference, plain)):
            one.zero_grad()
            loss_of(module, 1, 0).backward()
            one.step()
        assert not optimizer.model.spec.param_groups
    assert max(distances(net, reference).values()) <= 1e-5


class Data(torch.utils.data.Dataset):  # type: ignore[type-arg]
    def __len__(self) -> int:
        return 32

    def __getitem__(self, at: int) -> tuple[torch.Tensor, int]:
        return torch.randn(1, 8, 8, generator=torch.Generator().manual_seed(at)), at % 10


def test_compiled_network_trains_with_forked_loader_workers(cluster: Cluster) -> None:
    """A compiled network trains for two epochs, and each epoch forks two loader workers while the client is open.
    All eight steps complete.
    """
    net = net_of()
    compiled = torch.compile(net, backend="aot_eager")
    with DistributedOptimizer(
        paramserver.sgd(0.1), net.named_parameters(), name="loader", servers=cluster.endpoints
    ) as optimizer:
        for _ in range(2):
            loader = torch.utils.data.DataLoader(Data(), batch_size=8, num_workers=2, multiprocessing_context="fork")
            for images, labels in loader:
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(compiled(images), labels).backward()
                optimizer.step()
        assert optimizer.model.step == 8


# --- examples/pytorch_training/embed_torch.py under SIGKILL


def launch_example(servers: str, name: str) -> subprocess.Popen[str]:
    args = [
        "launch",
        "-n",
        "2",
        "--servers",
        servers,
        "--",
        python(),
        str(ROOT / "examples/pytorch_training/embed_torch.py"),
    ]
    return subprocess.Popen(
        [sys.executable, "-m", "paramserver", *args, str(LAUNCHED_STEPS), name],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def parse_output(out: str) -> tuple[dict[tuple[str, str], set[str]], set[str]]:
    """Return the printed losses by (rank, step), and the final digests."""
    losses: dict[tuple[str, str], set[str]] = {}
    for rank, step, loss in re.findall(r"^\[(\d)\] step (\d+) loss (\S+)$", out, re.MULTILINE):
        losses.setdefault((rank, step), set()).add(loss)
    return losses, set(re.findall(rf"^\[\d\] step {LAUNCHED_STEPS}, digest ([0-9a-f]+)$", out, re.MULTILINE))


@pytest.mark.timeout(400)  # Two runs can take minutes on a busy machine.
@pytest.mark.long
def test_example_is_bit_identical_after_a_server_and_a_worker_are_killed(cluster: Cluster) -> None:
    """A leader is killed at step 40 and a worker at step 70. The losses and the digest equal a fault-free run."""
    lines: list[str] = []
    killed = cluster.leader_of(1)
    with launch_example(cluster.endpoints, "disturbed") as job:
        try:
            assert job.stdout is not None
            assert job.stderr is not None
            pids = [int(pid) for pid in re.findall(r"\d+", job.stderr.readline().partition("processes")[2])]

            def until(step: int) -> None:
                while not lines or not lines[-1].startswith(f"[1] step {step} "):
                    lines.append(job.stdout.readline())
                    assert lines[-1], job.stderr.read()

            until(40)
            cluster.kill(killed)
            until(70)
            os.kill(pids[1], signal.SIGKILL)
            cluster.start_server(killed)
            lines.append(job.stdout.read())
            error = job.stderr.read()
            job.wait(TIMEOUT_S)
        finally:
            job.kill()
    assert job.returncode == 0, error
    assert not loop_warnings(error + "".join(lines))
    assert re.search(r"rank 1 was killed by SIGKILL after [\d.]+ s: restart 1 of 3", error), error
    with launch_example(cluster.endpoints, "undisturbed") as job:
        try:
            reference, error = job.communicate(timeout=3 * TIMEOUT_S)
        finally:
            job.kill()
    assert job.returncode == 0, error
    losses, digests = parse_output("".join(lines))
    expected, undisturbed = parse_output(reference)
    assert len(expected) == 2 * LAUNCHED_STEPS
    assert all(losses[step] == expected[step] for step in losses)
    # The killed worker may have completed a step without printing its loss.
    assert len(expected) - 1 <= len(losses) <= len(expected)
    assert digests == undisturbed
    assert len(undisturbed) == 1

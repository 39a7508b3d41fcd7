"""Tests for `paramserver.torch.DiLoCo` on real servers: agreement with PyTorch, late workers and server outages."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import paramserver
from paramserver.errors import InvalidArgument
from paramserver.lab.cluster import Cluster
from paramserver.torch import DiLoCo
from tests.adapters.forked.python import python
from tests.adapters.new_process import new_process
from tests.adapters.torch.kit import loss_of, net_of, values
from tests.process.small import SMALL

SYNC_EVERY = 5


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, options=SMALL) as servers:
        servers.await_leaders(range(4))
        yield servers


def local_step(net: torch.nn.Module, inner: torch.optim.Optimizer, seed: int) -> None:
    inner.zero_grad()
    loss_of(net, seed).backward()
    inner.step()


def inner_of(net: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(net.parameters(), lr=1e-3)


def run_concurrently(*workers: Callable[[], None], ready: threading.Barrier | None = None) -> None:
    """Run each worker in a thread and re-raise the first error. An error also aborts the `ready` barrier."""
    failed: list[BaseException] = []

    def run(worker: Callable[[], None]) -> None:
        try:
            worker()
        except BaseException as error:
            failed.append(error)
            if ready is not None:
                ready.abort()

    threads = [threading.Thread(target=run, args=(worker,), daemon=True) for worker in workers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failed:
        raise failed[0]


def max_difference(first: dict[str, torch.Tensor], second: dict[str, torch.Tensor]) -> float:
    return max((first[name] - second[name]).abs().max().item() for name in first)


def train_workers(
    cluster: Cluster, name: str, workers: int, steps: int, **options: Any
) -> tuple[list[dict[str, torch.Tensor]], list[int]]:
    """Train the workers in threads. Return each worker's final parameters and round number."""
    nets = [net_of(seed=rank) for rank in range(workers)]
    nets[0] = net_of(seed=0)
    reached = [0] * workers
    ready = threading.Barrier(workers)

    def work(rank: int) -> Callable[[], None]:
        def run() -> None:
            inner = inner_of(nets[rank])
            settings = {"codec": "fp32", "min_workers": workers, "grace": 10.0, **options}
            if rank:
                ready.wait()  # Let rank 0 initialize the model.
            with DiLoCo(
                nets[rank], inner, name=name, servers=cluster.endpoints, sync_every=SYNC_EVERY, **settings
            ) as diloco:
                if not rank:
                    ready.wait()
                for step in range(steps):
                    local_step(nets[rank], inner, 100 * rank + step)
                reached[rank] = diloco.round

        return run

    run_concurrently(*(work(rank) for rank in range(workers)), ready=ready)
    return [values(net) for net in nets], reached


def test_two_workers_match_a_single_process_reference(cluster: Cluster) -> None:
    """After four rounds, both workers match PyTorch's Nesterov SGD applied to their mean pseudo-gradient."""
    weights, rounds = train_workers(cluster, "two", 2, 4 * SYNC_EVERY)
    assert rounds == [4, 4]
    assert max_difference(weights[0], weights[1]) == 0
    kept = net_of(seed=0)
    outer = torch.optim.SGD(kept.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    nets = [net_of(seed=0), net_of(seed=0)]
    inners = [inner_of(net) for net in nets]
    for first in range(0, 4 * SYNC_EVERY, SYNC_EVERY):
        for rank, net in enumerate(nets):
            for step in range(first, first + SYNC_EVERY):
                local_step(net, inners[rank], 100 * rank + step)
        for parameter, *theirs in zip(kept.parameters(), *(net.parameters() for net in nets), strict=True):
            parameter.grad = parameter.detach() - (theirs[0].detach() + theirs[1].detach()) / 2
        outer.step()
        for net in nets:
            net.load_state_dict(kept.state_dict())
    assert max_difference(weights[0], values(kept)) < 1e-5


def test_local_sgd_with_one_worker_matches_plain_training(cluster: Cluster) -> None:
    weights, _ = train_workers(cluster, "alone", 1, 3 * SYNC_EVERY, outer=paramserver.sgd(1.0))
    net = net_of(seed=0)
    inner = inner_of(net)
    for step in range(3 * SYNC_EVERY):
        local_step(net, inner, step)
    assert max_difference(weights[0], values(net)) < 1e-6


def test_finished_run_logs_that_there_is_nothing_to_train(cluster: Cluster, caplog: Any, monkeypatch: Any) -> None:
    """A script is started again after its two rounds. It takes no steps and logs the reason."""
    for expected in (2 * SYNC_EVERY, 0):
        new_process(monkeypatch)
        assert "nothing to train" not in caplog.text
        net = net_of(seed=0)
        inner, steps_taken = inner_of(net), 0
        with DiLoCo(net, inner, name="twice", servers=cluster.endpoints, sync_every=SYNC_EVERY) as diloco:
            for step in diloco.steps(rounds=2):
                local_step(net, inner, step)
                steps_taken += 1
        assert steps_taken == expected
    assert "nothing to train: run 'twice' is at round 2 of 2 already" in caplog.text


@pytest.mark.parametrize("options", [{"fragments": 2}, {"delay": 2, "alpha": 0.5}, {"fragments": 3, "delay": 1}])
@pytest.mark.rotating(2)
def test_workers_stay_close_with_fragments_and_delay(cluster: Cluster, options: dict[str, Any]) -> None:
    """After 20 steps, the two workers' weights are closer to each other than to the initial weights."""
    name = "-".join(map(str, options.values()))
    weights, rounds = train_workers(cluster, f"parts{name}", 2, 4 * SYNC_EVERY, codec="int8", **options)
    assert rounds[0] >= 3
    start = values(net_of(seed=0))
    assert (
        0 < max_difference(weights[0], weights[1]) < max_difference(weights[0], start)
        or max_difference(weights[0], weights[1]) == 0
    )


@pytest.mark.parametrize(("begun", "asked"), [(1, 2), (2, 1), (2, 3)])
@pytest.mark.rotating(1)
def test_changing_the_number_of_fragments_is_rejected(cluster: Cluster, begun: int, asked: int) -> None:
    """Joining with a different fragment count raises and creates no model. The original count still works."""
    net, name = net_of(), f"run{begun}{asked}"
    options: dict[str, Any] = {"name": name, "servers": cluster.endpoints, "sync_every": SYNC_EVERY}
    with paramserver.connect(cluster.endpoints) as client:
        DiLoCo(net, inner_of(net), fragments=begun, **options).close()
        before = client.models()
        with pytest.raises(
            InvalidArgument, match=f"fragments {asked}: the run '{name}' has {begun}.*fragments={begun}"
        ):
            DiLoCo(net, inner_of(net), fragments=asked, **options)
        assert [model.name for model in client.models()] == [model.name for model in before]
        DiLoCo(net, inner_of(net), fragments=begun, **options).close()


@pytest.mark.parametrize("late", ["carry", "drop"])
def test_late_worker_carries_or_drops_its_steps(cluster: Cluster, late: str, caplog: pytest.LogCaptureFixture) -> None:
    """A worker misses three rounds, which finish without it. It adopts the newest weights and logs a warning.

    With `late="carry"`, it also keeps its own local update.
    """
    slow, quick = net_of(), net_of()
    options: dict[str, Any] = {
        "name": f"late-{late}",
        "servers": cluster.endpoints,
        "sync_every": 1,
        "grace": 0.2,
        "codec": "fp32",
        "outer": paramserver.sgd(1.0),
        "late": late,
    }
    slow_inner, quick_inner = (torch.optim.SGD(net.parameters(), lr=0.5) for net in (slow, quick))
    with DiLoCo(slow, slow_inner, **options) as behind, DiLoCo(quick, quick_inner, **options) as ahead:
        for step in range(3):
            local_step(quick, quick_inner, step)
        assert ahead.round == 3
        before, newest = values(slow), values(quick)
        local_step(slow, slow_inner, 7)  # This step belongs to round 0, which has finished.
        assert behind.round == 3
        moved = net_of()
        moved.load_state_dict(before)
        local_step(moved, torch.optim.SGD(moved.parameters(), lr=0.5), 7)
        step_of = {name: value - before[name] for name, value in values(moved).items()}
        expected = {name: newest[name] + (step_of[name] if late == "carry" else 0) for name in newest}
        assert max_difference(values(slow), expected) < 1e-6
    outcome = "taken into the next one" if late == "carry" else "forgotten"
    assert f"late-{late}: 1 local steps came too late for their round, and are {outcome}" in caplog.text
    assert "smaller sync_every" in caplog.text


def test_local_steps_continue_during_a_quorum_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two of three servers are down for nine local steps. After they return, the weights include every step."""
    patience = "paramserver.worker.adapters.local_steps.run.PATIENCE_S"
    monkeypatch.setattr(patience, 60)
    net = net_of()
    inner = torch.optim.SGD(net.parameters(), lr=0.5)
    with Cluster(3, options=SMALL) as cluster:
        cluster.await_leaders(range(4))
        options: dict[str, Any] = {"grace": 0.1, "codec": "fp32", "outer": paramserver.sgd(1.0)}
        with DiLoCo(net, inner, name="m", servers=cluster.endpoints, sync_every=SYNC_EVERY, **options) as diloco:
            for step in range(SYNC_EVERY):
                local_step(net, inner, step)
            assert diloco.round == 1
            monkeypatch.setattr(patience, 0.5)
            for node in (1, 2):
                cluster.kill(node)
            for step in range(SYNC_EVERY, 3 * SYNC_EVERY - 1):
                local_step(net, inner, step)
            assert diloco.round == 1
            for node in (1, 2):
                cluster.start_server(node)
            monkeypatch.setattr(patience, 60)
            local_step(net, inner, 3 * SYNC_EVERY - 1)
            assert diloco.round == 3
    plain = net_of()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.5)
    for step in range(3 * SYNC_EVERY):
        local_step(plain, optimizer, step)
    assert max_difference(values(net), values(plain)) < 1e-5


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"sync_every": 0}, "sync_every 0.*from 1"),
        ({"fragments": 5}, "fragments 5.*at most 4"),
        ({"fragments": 0}, "fragments 0"),
        ({"delay": SYNC_EVERY}, f"delay {SYNC_EVERY}.*from 0 to {SYNC_EVERY - 1}"),
        ({"alpha": 1.5}, "alpha 1.5"),
        ({"late": "never"}, "late 'never'.*'drop', 'carry'"),
        ({"weight": 0}, "weight 0.*from 1"),
        ({"weight": float("nan")}, "weight nan"),
        ({"sync_every": "often"}, "sync_every 'often'"),
        ({"outer": 0.7}, "outer float"),
        ({"min_workers": 0}, "min_workers 0"),
        ({"grace": -1}, "grace -1"),
        ({"codec": "int4"}, "codec 'int4'"),
    ],
)
def test_invalid_option_is_rejected_with_its_name(cluster: Cluster, options: dict[str, Any], problem: str) -> None:
    net = net_of()
    with pytest.raises(InvalidArgument, match=problem):
        DiLoCo(net, inner_of(net), name="bad", servers=cluster.endpoints, **{"sync_every": SYNC_EVERY, **options})


@pytest.mark.long
def test_the_example_learns(cluster: Cluster) -> None:
    """Two launched workers run diloco_torch.py for eight rounds, and the loss falls below 2.5."""
    script = Path(__file__).parents[3] / "examples/elastic_training/diloco_torch.py"
    args = ["launch", "-n", "2", "--servers", cluster.endpoints, "--", python(), str(script), "8"]
    result = subprocess.run([sys.executable, "-m", "paramserver", *args], capture_output=True, text=True, timeout=100)
    assert result.returncode == 0, result.stderr
    losses = [float(loss) for loss in re.findall(r"loss (\S+)", result.stdout)]
    assert len(losses) >= 8
    assert losses[-1] < 2.5 < losses[0]


def test_next_round_is_counted_from_the_end_of_a_slow_exchange(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an overdue exchange, the worker takes `sync_every` more steps before it contributes again.

    Otherwise, two workers could stay out of phase, and each round would include only one of them.
    """
    monkeypatch.setattr("paramserver.worker.adapters.local_steps.run.PATIENCE_S", 0.01)
    options: dict[str, Any] = {"name": "long", "servers": cluster.endpoints, "sync_every": SYNC_EVERY, "min_workers": 2}
    net = net_of()
    inner = inner_of(net)
    with DiLoCo(net, inner, grace=0, **options) as diloco, paramserver.connect(cluster.endpoints) as client:
        other = client.model("long")
        zeros = {name: 0 * value for name, value in other.join().items()}
        for step in range(SYNC_EVERY + 2):
            local_step(net, inner, step)
        other.contribute(zeros).result()
        diloco.models[0]._steps.pending.result()
        for step in range(SYNC_EVERY):
            local_step(net, inner, step)
        assert (diloco.round, diloco.global_step) == (1, 2 * SYNC_EVERY - 1)
        second = other.contribute(zeros)
        local_step(net, inner, SYNC_EVERY)
        assert sorted(second.result().members.values()) == [1, 3 + SYNC_EVERY], (
            "three steps continued during the exchange"
        )


def test_alpha_mixes_local_and_global_weights_without_a_delay(cluster: Cluster) -> None:
    """With `alpha=0.25`, a round leaves 25% of the local weights and 75% of the global weights."""
    net, plain = net_of(), net_of()
    inner, optimizer = inner_of(net), inner_of(plain)
    start = values(net)
    with DiLoCo(
        net, inner, name="alpha", servers=cluster.endpoints, sync_every=SYNC_EVERY, alpha=0.25, outer=paramserver.sgd(0)
    ):
        for step in range(SYNC_EVERY):
            local_step(net, inner, step)
            local_step(plain, optimizer, step)
    assert (
        max_difference(
            values(net), {name: 0.75 * start[name] + 0.25 * tensor for name, tensor in values(plain).items()}
        )
        < 1e-6
    )
    assert max_difference(values(net), start) > 1e-5


def test_a_change_is_rejected_because_it_could_not_cover_all_fragments() -> None:
    with pytest.raises(InvalidArgument, match="does not support change="):
        DiLoCo(net := net_of(seed=0), inner_of(net), name="changed", sync_every=2, change=paramserver.Change())

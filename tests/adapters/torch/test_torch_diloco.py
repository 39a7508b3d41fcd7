"""`paramserver.torch.DiLoCo` on real servers: what torch computes in one process; late, lost and returning workers."""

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
from paramserver.lab.cluster import Cluster
from paramserver.torch import DiLoCo
from paramserver.worker.errors import InvalidArgument
from tests.adapters.new_process import new_process
from tests.adapters.torch.kit import loss_of, net_of, values
from tests.process.small import SMALL

H = 5


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, options=SMALL) as servers:
        servers.await_leaders(range(4))
        yield servers


def local(net: torch.nn.Module, inner: torch.optim.Optimizer, seed: int) -> None:
    inner.zero_grad()
    loss_of(net, seed).backward()
    inner.step()


def inner_of(net: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(net.parameters(), lr=1e-3)


def together(*workers: Callable[[], None], ready: threading.Barrier | None = None) -> None:
    """`ready`: where they wait for each other."""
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


def away(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> float:
    return max((one[name] - other[name]).abs().max().item() for name in one)


def trained(
    cluster: Cluster, name: str, workers: int, steps: int, **options: Any
) -> tuple[list[dict[str, torch.Tensor]], list[int]]:
    """Each worker's parameters at the end, and the rounds."""
    nets = [net_of(seed=rank) for rank in range(workers)]
    nets[0] = net_of(seed=0)
    reached = [0] * workers
    ready = threading.Barrier(workers)

    def work(rank: int) -> Callable[[], None]:
        def run() -> None:
            inner = inner_of(nets[rank])
            given = {"codec": "fp32", "min_workers": workers, "grace": 10.0, **options}
            if rank:
                ready.wait()  # the first weights are those of rank 0
            with DiLoCo(nets[rank], inner, name=name, servers=cluster.endpoints, sync_every=H, **given) as diloco:
                if not rank:
                    ready.wait()
                for step in range(steps):
                    local(nets[rank], inner, 100 * rank + step)
                reached[rank] = diloco.round

        return run

    together(*(work(rank) for rank in range(workers)), ready=ready)
    return [values(net) for net in nets], reached


def test_two_workers_do_what_torch_does_in_one_process(cluster: Cluster) -> None:
    """The outer step is torch's SGD with Nesterov momentum, on the mean of what the workers changed."""
    found, rounds = trained(cluster, "two", 2, 4 * H)
    assert rounds == [4, 4]
    assert away(found[0], found[1]) == 0
    kept = net_of(seed=0)
    outer = torch.optim.SGD(kept.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    nets = [net_of(seed=0), net_of(seed=0)]
    inners = [inner_of(net) for net in nets]
    for first in range(0, 4 * H, H):
        for rank, net in enumerate(nets):
            for step in range(first, first + H):
                local(net, inners[rank], 100 * rank + step)
        for one, *theirs in zip(kept.parameters(), *(net.parameters() for net in nets), strict=True):
            one.grad = one.detach() - (theirs[0].detach() + theirs[1].detach()) / 2
        outer.step()
        for net in nets:
            net.load_state_dict(kept.state_dict())
    assert away(found[0], values(kept)) < 1e-5


def test_local_sgd_of_one_worker_is_plain_training(cluster: Cluster) -> None:
    found, _ = trained(cluster, "alone", 1, 3 * H, outer=paramserver.sgd(1.0))
    net = net_of(seed=0)
    inner = inner_of(net)
    for step in range(3 * H):
        local(net, inner, step)
    assert away(found[0], values(net)) < 1e-6


def test_a_run_that_has_made_its_rounds_says_so(cluster: Cluster, caplog: Any, monkeypatch: Any) -> None:
    for expected in (2 * H, 0):
        new_process(monkeypatch)
        assert "nothing to train" not in caplog.text
        net = net_of(seed=0)
        inner, made = inner_of(net), 0
        with DiLoCo(net, inner, name="twice", servers=cluster.endpoints, sync_every=H) as diloco:
            for step in diloco.steps(rounds=2):
                local(net, inner, step)
                made += 1
        assert made == expected
    assert "nothing to train: run 'twice' is at round 2 of 2 already" in caplog.text


@pytest.mark.parametrize("options", [{"fragments": 2}, {"delay": 2, "alpha": 0.5}, {"fragments": 3, "delay": 1}])
def test_fragments_and_delay_end_at_shared_weights(cluster: Cluster, options: dict[str, Any]) -> None:
    name = "-".join(map(str, options.values()))
    found, rounds = trained(cluster, f"parts{name}", 2, 4 * H, codec="int8", **options)
    assert rounds[0] >= 3
    start = values(net_of(seed=0))
    assert 0 < away(found[0], found[1]) < away(found[0], start) or away(found[0], found[1]) == 0


@pytest.mark.parametrize(("begun", "asked"), [(1, 2), (2, 1), (2, 3)])
def test_a_run_keeps_its_number_of_fragments(cluster: Cluster, begun: int, asked: int) -> None:
    """Another one would begin new models beside those that are trained."""
    net, name = net_of(), f"run{begun}{asked}"
    options: dict[str, Any] = {"name": name, "servers": cluster.endpoints, "sync_every": H}
    with paramserver.connect(cluster.endpoints) as client:
        DiLoCo(net, inner_of(net), fragments=begun, **options).close()
        before = client.models()
        with pytest.raises(
            InvalidArgument, match=f"fragments {asked}: the run '{name}' has {begun}.*fragments={begun}"
        ):
            DiLoCo(net, inner_of(net), fragments=asked, **options)
        assert [one.name for one in client.models()] == [one.name for one in before]
        DiLoCo(net, inner_of(net), fragments=begun, **options).close()


@pytest.mark.parametrize("late", ["carry", "drop"])
def test_who_is_late_keeps_or_forgets_its_steps(cluster: Cluster, late: str, caplog: pytest.LogCaptureFixture) -> None:
    """And nobody waits longer than the grace. The one that is late takes its steps to the next round, or none."""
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
    one, other = (torch.optim.SGD(net.parameters(), lr=0.5) for net in (slow, quick))
    with DiLoCo(slow, one, **options) as behind, DiLoCo(quick, other, **options) as ahead:
        for step in range(3):
            local(quick, other, step)
        assert ahead.round == 3
        before, newest = values(slow), values(quick)
        local(slow, one, 7)  # for round 0, which is long over
        assert behind.round == 3
        moved = net_of()
        moved.load_state_dict(before)
        local(moved, torch.optim.SGD(moved.parameters(), lr=0.5), 7)
        step_of = {name: value - before[name] for name, value in values(moved).items()}
        expected = {name: newest[name] + (step_of[name] if late == "carry" else 0) for name in newest}
        assert away(values(slow), expected) < 1e-6
    words = "taken into the next one" if late == "carry" else "forgotten"
    assert f"late-{late}: 1 local steps came too late for their round, and are {words}" in caplog.text
    assert "smaller sync_every" in caplog.text


def test_without_servers_steps_go_on_and_are_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """One more `sync_every` of them; then it waits until there is a majority again."""
    patience = "paramserver.worker.local_steps.run.PATIENCE_S"
    monkeypatch.setattr(patience, 60)
    net = net_of()
    inner = torch.optim.SGD(net.parameters(), lr=0.5)
    with Cluster(3, options=SMALL) as cluster:
        cluster.await_leaders(range(4))
        options: dict[str, Any] = {"grace": 0.1, "codec": "fp32", "outer": paramserver.sgd(1.0)}
        with DiLoCo(net, inner, name="m", servers=cluster.endpoints, sync_every=H, **options) as diloco:
            for step in range(H):
                local(net, inner, step)
            assert diloco.round == 1
            monkeypatch.setattr(patience, 0.5)
            for node in (1, 2):
                cluster.kill(node)
            for step in range(H, 3 * H - 1):
                local(net, inner, step)
            assert diloco.round == 1
            for node in (1, 2):
                cluster.start_server(node)
            monkeypatch.setattr(patience, 60)
            local(net, inner, 3 * H - 1)
            assert diloco.round == 3
    plain = net_of()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.5)
    for step in range(3 * H):
        local(plain, optimizer, step)
    assert away(values(net), values(plain)) < 1e-5


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"sync_every": 0}, "sync_every 0.*from 1"),
        ({"fragments": 5}, "fragments 5.*at most 4"),
        ({"fragments": 0}, "fragments 0"),
        ({"delay": H}, f"delay {H}.*from 0 to {H - 1}"),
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
def test_bad_options_are_refused_by_name(cluster: Cluster, options: dict[str, Any], problem: str) -> None:
    net = net_of()
    with pytest.raises(InvalidArgument, match=problem):
        DiLoCo(net, inner_of(net), name="bad", servers=cluster.endpoints, **{"sync_every": H, **options})


def test_the_example_learns(cluster: Cluster) -> None:
    """As its first lines say, with two workers."""
    script = Path(__file__).parents[3] / "examples/diloco_torch.py"
    words = ["launch", "-n", "2", "--servers", cluster.endpoints, "--", sys.executable, str(script), "8"]
    ran = subprocess.run([sys.executable, "-m", "paramserver", *words], capture_output=True, text=True, timeout=100)
    assert ran.returncode == 0, ran.stderr
    losses = [float(loss) for loss in re.findall(r"loss (\S+)", ran.stdout)]
    assert len(losses) >= 8
    assert losses[-1] < 2.5 < losses[0]


def test_steps_count_from_the_end_of_an_exchange_that_took_long(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As they do for the others. Two workers that are out of step would stay so, and each round have one of them."""
    monkeypatch.setattr("paramserver.worker.local_steps.run.PATIENCE_S", 0.01)
    options: dict[str, Any] = {"name": "long", "servers": cluster.endpoints, "sync_every": H, "min_workers": 2}
    net = net_of()
    inner = inner_of(net)
    with DiLoCo(net, inner, grace=0, **options) as diloco, paramserver.connect(cluster.endpoints) as client:
        other = client.model("long")
        zeros = {name: 0 * value for name, value in other.join().items()}
        for step in range(H + 2):
            local(net, inner, step)
        other.contribute(zeros).result()
        diloco.models[0]._steps.pending.result()
        for step in range(H):
            local(net, inner, step)
        assert (diloco.round, diloco.global_step) == (1, 2 * H - 1)
        second = other.contribute(zeros)
        local(net, inner, H)
        assert sorted(second.result().members.values()) == [1, 3 + H], "three steps continued during the exchange"


def test_some_of_the_local_weights_is_kept_without_a_delay_too(cluster: Cluster) -> None:
    net, plain = net_of(), net_of()
    inner, optimizer = inner_of(net), inner_of(plain)
    start = values(net)
    with DiLoCo(
        net, inner, name="alpha", servers=cluster.endpoints, sync_every=H, alpha=0.25, outer=paramserver.sgd(0)
    ):
        for step in range(H):
            local(net, inner, step)
            local(plain, optimizer, step)
    assert away(values(net), {name: 0.75 * start[name] + 0.25 * one for name, one in values(plain).items()}) < 1e-6
    assert away(values(net), start) > 1e-5

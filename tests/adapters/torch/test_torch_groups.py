"""A DDP or FSDP2 process group is one worker of DiLoCo, one rank of DistributedOptimizer, and one publisher."""

from __future__ import annotations

import contextlib
import os
import signal
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial
from torch.nn.parallel import DistributedDataParallel

import paramserver
from paramserver.torch import DiLoCo, DistributedOptimizer
from paramserver.worker.adapters.pytorch.common.exchange import ShareExchange
from tests.adapters import devices
from tests.adapters.torch.processes import Processes, own_group

PAIRS, SINGLES, UNEVEN, ONE_PAIR = [[0, 1], [2, 3]], [[0], [2]], [[0, 1, 2], [3]], [[0, 1]]
SYNC_EVERY = 3


@pytest.fixture(scope="module")
def processes(tmp_path_factory):
    with contextlib.closing(Processes(4, tmp_path_factory.mktemp("group"))) as started:
        yield started


@pytest.fixture
def run(servers, request):
    """Return the keyword arguments that give this test its own training run."""
    return {"servers": servers, "name": request.node.name}


class Net(torch.nn.Module):
    """Tied weights, a buffer, and sizes that two or three processes cannot split evenly."""

    def __init__(self, dropout=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.last, self.head = torch.nn.Linear(7, 7), torch.nn.Linear(7, 7), torch.nn.Linear(7, 1)
        self.last.weight, self.dropout = self.first.weight, dropout
        self.register_buffer("shift", torch.full((7,), 0.25))
        self.to(devices.own())

    def forward(self, x):
        return self.head(self.last(torch.dropout(self.first(x + self.shift).tanh(), self.dropout, True)))


def wrapped(net, kind, group):
    if group is None or kind == "plain":
        return net
    if kind == "ddp":
        return DistributedDataParallel(net, process_group=group)
    mesh = DeviceMesh.from_group(group, devices.TYPE)
    fully_shard(net.head, mesh=mesh)
    return fully_shard(net, mesh=mesh)


def loss_of(net, worker, step, group=None):
    """The worker's batch of six, or this process's share of it."""
    x = torch.randn(6, 7, generator=torch.Generator().manual_seed(1000 * worker + step)).to(devices.own())
    x = x if group is None else x.chunk(group.size())[group.rank()]
    return (net(x) - x[:, :1]).square().mean()


def full_state_dict(net):
    return {k: (v.full_tensor() if isinstance(v, DTensor) else v).clone() for k, v in net.state_dict().items()}


def train_diloco(layout, kind, rounds=10, pass_inner_module=False, **options):
    worker, group = own_group(layout)
    if worker is None:
        return None
    net = Net()
    outer = wrapped(net, kind, group)
    inner = torch.optim.SGD(net.parameters(), lr=0.05)
    options = {
        "sync_every": SYNC_EVERY,
        "codec": "fp32",
        "min_workers": len(layout),
        "grace": 60,
        "timeout": 60,
        **options,
    }
    with DiLoCo(net if pass_inner_module else outer, inner, **options) as diloco:
        first = diloco.global_step
        for _ in diloco.steps(rounds=rounds):
            loss_of(outer, worker, diloco.global_step, group).backward()
            inner.step()
            inner.zero_grad()
        return {"weights": full_state_dict(net), "first": first, "models": len(diloco.models)}


@pytest.fixture(scope="module")
def of_single_workers(processes, servers):
    """Return the reference weights, which two single-process workers reach with DiLoCo."""
    return processes.run(train_diloco, layout=SINGLES, kind="plain", servers=servers, name="singles")[0]["weights"]


def assert_close(actual, expected, atol=1e-5):
    torch.testing.assert_close(actual, expected, rtol=0, atol=atol, check_device=False)


@pytest.mark.parametrize(("kind", "layout"), [("ddp", PAIRS), ("fsdp", PAIRS), ("fsdp", UNEVEN)])
@pytest.mark.cuda
@pytest.mark.rotating(1)
def test_groups_train_like_single_workers_and_send_the_model_once(processes, run, of_single_workers, kind, layout):
    """Two process groups reach the same weights as two single workers, and contribute the same number of bytes."""
    results = processes.run(train_diloco, layout=layout, kind=kind, **run)
    for result in results:
        assert_close(result["weights"], of_single_workers)
        assert_close(result["weights"], results[0]["weights"], atol=0)
    assert [result["models"] for result in results] == [rank in (layout[0][0], layout[1][0]) for rank in range(4)]
    with paramserver.connect(run["servers"]) as client:
        sizes = [
            [[member.size_bytes for member in round_record.members] for round_record in client.rounds(name)]
            for name in (run["name"], "singles")
        ]
    assert sizes[0] == sizes[1]


def test_a_run_resumes_with_groups_of_another_size_and_kind(processes, run, of_single_workers, tmp_path):
    """Two DDP pairs train four rounds. An FSDP2 group of three and a single worker finish with the expected weights."""
    processes.run(train_diloco, layout=PAIRS, kind="ddp", rounds=4, pass_inner_module=True, **run)
    results = processes.run(train_diloco, layout=UNEVEN, kind="fsdp", **run)
    assert [result["first"] for result in results] == [4 * SYNC_EVERY] * 4
    with paramserver.connect(run["servers"]) as client:
        client.save(run["name"], tmp_path / "net.safetensors", weights_only=True)
    net = Net()
    net.load_state_dict(load_file(tmp_path / "net.safetensors"), strict=True)
    assert_close(net.state_dict(), of_single_workers)


def test_fragments_and_delay_keep_the_processes_of_a_group_equal(processes, run):
    results = processes.run(train_diloco, layout=PAIRS, kind="ddp", rounds=3, fragments=3, delay=2, alpha=0.5, **run)
    assert_close(results[0]["weights"], results[1]["weights"], atol=0)
    assert_close(results[2]["weights"], results[3]["weights"], atol=0)


def stall(**options):
    """Process 1 waits until the single worker in process 2 has made two rounds without its group."""
    rank, (_, group) = dist.get_rank(), own_group(ONE_PAIR)
    net = Net()
    outer, inner, seen = wrapped(net, "ddp", group), torch.optim.SGD(net.parameters(), lr=0.05), []
    if rank == 3:
        return dist.barrier()
    with DiLoCo(outer, inner, sync_every=1, grace=0.1, timeout=60, **options) as diloco:
        dist.barrier()
        for step in range(2):
            loss_of(outer, rank, step).backward()
            if (rank, step) == (1, 0):
                dist.recv(torch.zeros(1), 2)
            inner.step()
            seen.append([diloco.round, full_state_dict(net)])
        if rank == 2:
            dist.send(torch.zeros(1), 1)
    return seen


def test_stalled_group_stays_consistent_and_blocks_no_other_worker(processes, run):
    """One process of a pair stalls while a single worker completes two rounds. The pair's weights stay identical."""
    first, second, alone, _ = processes.run(stall, **run)
    assert_close(first, second, atol=0)
    assert alone[-1][0] >= 2


def nan_in_one_shard(skip, **options):
    _, group = own_group(ONE_PAIR)
    if group is None:
        return None
    net = wrapped(Net(), "fsdp", group)
    inner, start = torch.optim.AdamW(net.parameters()), full_state_dict(net)
    policy = paramserver.NonFinite.SKIP if skip else paramserver.NonFinite.REJECT
    with DiLoCo(net, inner, sync_every=1, non_finite=policy, timeout=60, **options) as diloco:
        loss_of(net, 0, 0, group).backward()
        if group.rank():
            net.first.bias.grad.to_local().fill_(torch.nan)
        with contextlib.nullcontext() if skip else pytest.raises(paramserver.errors.NonFinite, match=r"first\.bias"):
            inner.step()
        if not skip:
            diloco.reset()
        assert_close(full_state_dict(net), start, atol=0)
        loss_of(net, 0, 1, group).backward()
        inner.step()
        return full_state_dict(net)["first.bias"] - start["first.bias"]


@pytest.mark.parametrize("skip", [False, True])
def test_nan_in_one_shard_resets_every_process_of_the_group(processes, run, skip):
    for change in processes.run(nan_in_one_shard, skip=skip, **run)[:2]:
        assert 0 < change.abs().max() < 1


def misuse(case, **options):
    _, group = own_group(ONE_PAIR)
    if group is None:
        return
    net = Net()
    if case == "placement":
        mesh = DeviceMesh.from_group(group, "cpu")
        net.head.bias = torch.nn.Parameter(DTensor.from_local(torch.ones(1), mesh, [Partial()]))
    else:
        net = wrapped(net, "ddp", group)
    inner = torch.optim.SGD(net.parameters(), lr=0.1)
    if case == "alone":
        options["timeout"] = 0.5
        if group.rank():
            dist.recv(torch.zeros(1), 0)
    options |= {"settings": {"sync_every": 5 + group.rank()}, "servers": {"outer": paramserver.sgd(-1)}}.get(case, {})
    try:
        with DiLoCo(net, inner, **options):
            pass
    finally:
        if case == "alone" and not group.rank():
            dist.send(torch.zeros(1), 1)


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("settings", "sync_every is 5 in process 0 and 6 in process 1"),
        ("placement", "'head.bias' has the DTensor placement Partial"),
        ("servers", "InvalidArgument: optimizer.learning_rate"),
    ],
)
def test_misuse_is_reported_in_every_process(processes, run, case, message):
    for error in processes.errors(misuse, case=case, **run)[:2]:
        assert message in error


def test_a_process_that_creates_diloco_alone_names_the_others(processes, run):
    alone, too_late = processes.errors(misuse, case="alone", **run)[:2]
    assert "processes [1] of the process group did not create DiLoCo" in alone
    assert "processes [0] of the process group did not create DiLoCo" in too_late


def wrap_later(**options):
    _, group = own_group(ONE_PAIR)
    if group is not None:
        net = Net()
        inner = torch.optim.SGD(net.parameters(), lr=0.1)
        with DiLoCo(net, inner, timeout=60, **options):
            outer = wrapped(net, "ddp", group)
            loss_of(outer, 0, 0).backward()
            inner.step()


def test_wrapping_after_diloco_is_rejected(processes, run):
    for error in processes.errors(wrap_later, **run)[:2]:
        assert "wrapped in DistributedDataParallel after DiLoCo was created" in error


@pytest.mark.parametrize("min_workers", [1, 2])
def test_a_run_with_the_old_names_of_a_ddp_module_resumes(processes, run, min_workers):
    """A run with `module.` prefixes keeps its tensor names. With `min_workers=2`, each process stays a separate
    worker.
    """
    old = {f"module.{name}": parameter.detach().numpy() / 2 for name, parameter in Net().named_parameters()}
    outer, mode = paramserver.momentum(0.7, 0.9, nesterov=True), paramserver.rounds(min_workers=min_workers, grace=60)
    with paramserver.connect(run["servers"]) as client:
        client.model(run["name"], old, optimizer=outer, mode=mode, initial=old)
        results = processes.run(train_diloco, layout=ONE_PAIR, kind="ddp", rounds=2, min_workers=min_workers, **run)
        stored = client.model(run["name"]).pull()
        assert [len(round_record.members) for round_record in client.rounds(run["name"])] == [min_workers] * 2
    assert stored.keys() == old.keys()
    for result in results[:2]:
        assert_close(result["weights"]["head.bias"], torch.from_numpy(stored["module.head.bias"]), atol=0)


def exchange_alone(**options):
    """Make one exchange with little patience, and return the run's round."""
    _, group = own_group(ONE_PAIR)
    if group is None:
        return None
    net = wrapped(Net(), "ddp", group)
    inner = torch.optim.SGD(net.parameters(), lr=0.1)
    with (
        mock.patch("paramserver.worker.adapters.local_steps.run.PATIENCE_S", 0.01),
        DiLoCo(net, inner, sync_every=1, grace=0, timeout=60, **options) as diloco,
    ):
        loss_of(net, 0, 0).backward()
        inner.step()
    return diloco.round


def test_a_group_does_not_stand_in_for_a_missing_worker(processes, run):
    """A DDP pair is one worker, so it cannot complete a round with `min_workers=2`."""
    assert processes.run(exchange_alone, min_workers=2, **run)[:2] == [0, 0]
    with paramserver.connect(run["servers"]) as client:
        assert not client.rounds(run["name"])


def die_in_a_round(**options):
    _, group = own_group(ONE_PAIR)
    net = wrapped(Net(), "ddp", group)
    inner = torch.optim.SGD(net.parameters(), lr=0.1)
    with DiLoCo(net, inner, sync_every=1, grace=3600, timeout=60, **options):
        loss_of(net, 0, 0).backward()
        if group.rank():
            os.kill(os.getpid(), signal.SIGKILL)
        for _ in range(100):  # the first broadcasts may still fit into the socket's buffer
            inner.step()


def test_a_group_fails_together_and_leaves_the_run(run, tmp_path):
    """One process of a pair is killed. The other raises and releases the group's rank."""
    with contextlib.closing(Processes(2, tmp_path)) as pair:
        pair.start(die_in_a_round, **run)
        assert "RuntimeError" in pair.outcome(0)["error"]
        with paramserver.connect(run["servers"]) as client:
            assert not any(rank.held for rank in client.describe(run["name"]).ranks)


# --- DistributedOptimizer


def recipe(net):
    groups = [
        {"params": [parameter for parameter in net.parameters() if parameter.dim() == dim], "weight_decay": dim - 1}
        for dim in (1, 2)
    ]
    return torch.optim.AdamW(groups, lr=0.02)


def train_steps(layout, kind, until=6, stop=None, dropout=0.0, scaled=False, clip=False, data=False, **options):
    worker, group = own_group(layout)
    if worker is None:
        return None
    net = Net(dropout)
    outer = wrapped(net, kind, group)
    options |= {"process_group": group} if kind == "plain" else {}
    options |= {} if layout == PAIRS else {"rank": worker, "ranks": len(layout)}
    torch.manual_seed(dist.get_rank())
    with DistributedOptimizer(
        recipe(net), outer, max_grad_norm=None if clip else 0.3, timeout=60, **options
    ) as optimizer:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
        scaler = torch.amp.GradScaler(devices.TYPE, enabled=scaled)
        optimizer.track(
            scheduler=scheduler, scaler=scaler if scaled else None, data=torch.Generator() if data else None
        )
        for step in optimizer.model.steps(until):
            optimizer.zero_grad()
            overflow = scaled and (step, dist.get_rank()) == (2, 3)
            scaler.scale(loss_of(outer, worker, step, group) * (torch.inf if overflow else 1)).backward()
            if clip:
                torch.nn.utils.clip_grad_norm_(net.parameters(), 0.3)
            scaler.step(optimizer)
            scaler.update()
            if step == stop:
                return None
            scheduler.step()
        workers = optimizer.model.gather(worker, step=until)
        return {
            "weights": full_state_dict(net),
            "norm": optimizer.grad_norm,
            "workers": list(workers),
            "scale": scaler.get_scale(),
        }


def in_one_process(workers=2, skipped=None):
    """Train with plain PyTorch, and return the reference weights and the last gradient norm."""
    net = Net()
    optimizer = recipe(net)
    for step in range(6):
        optimizer.zero_grad()
        (sum(loss_of(net, worker, step) for worker in range(workers)) / workers).backward()
        norm = torch.nn.utils.clip_grad_norm_(net.parameters(), 0.3)
        for group in optimizer.param_groups:
            group["lr"] = 0.02 * 0.8**step
        if step != skipped:
            optimizer.step()
    return net.state_dict(), norm.item()


@pytest.mark.parametrize(("kind", "layout"), [("ddp", PAIRS), ("fsdp", PAIRS), ("plain", PAIRS), ("fsdp", UNEVEN)])
@pytest.mark.cuda
@pytest.mark.rotating(1)
def test_groups_as_ranks_match_one_process(processes, run, kind, layout):
    expected, norm = in_one_process()
    for result in processes.run(train_steps, layout=layout, kind=kind, **run):
        assert_close(result["weights"], expected)
        assert (result["norm"], result["workers"]) == (pytest.approx(norm, rel=1e-4), [0, 1])


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
@pytest.mark.cuda
def test_an_overflow_in_one_process_skips_the_step_everywhere(processes, run, kind):
    for result in processes.run(train_steps, layout=PAIRS, kind=kind, scaled=True, **run):
        assert_close(result["weights"], in_one_process(skipped=2)[0])
        assert result["scale"] == 2**15


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
@pytest.mark.cuda
def test_a_restarted_group_resumes_bit_identically(processes, run, kind):
    options = {"layout": PAIRS, "kind": kind, "dropout": 0.5, "servers": run["servers"]}
    expected = processes.run(train_steps, name=f"{run['name']} whole", **options)
    processes.run(train_steps, stop=2, name=run["name"], **options)
    assert_close(processes.run(train_steps, name=run["name"], **options), expected, atol=0)


def test_a_group_of_another_size_continues_the_schedule(processes, run):
    """Its tracked data would start again, so the script must accept that."""
    processes.run(train_steps, layout=PAIRS, kind="ddp", stop=2, data=True, **run)
    for error in processes.errors(train_steps, layout=UNEVEN, kind="fsdp", data=True, **run):
        assert "this group had 2 processes" in error
    for result in processes.run(train_steps, layout=UNEVEN, kind="fsdp", data=True, exact_resume=False, **run):
        assert_close(result["weights"], in_one_process()[0])


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
@pytest.mark.cuda
def test_clipping_by_hand_works_for_one_group_and_is_rejected_for_several(processes, run, kind):
    """`clip_grad_norm_` raises with two groups, whose gradients are not averaged yet. With one group, it matches
    PyTorch.
    """
    for error in processes.errors(train_steps, layout=PAIRS, kind=kind, clip=True, **run):
        assert "changed between backward() and step()" in error
    run["name"] += " alone"
    for result in processes.run(train_steps, layout=ONE_PAIR, kind=kind, clip=True, **run)[:2]:
        assert_close(result["weights"], in_one_process(workers=1)[0])


def frozen_net():
    net = Net()
    net.first.requires_grad_(False)
    del net.shift
    net.shift = 0.25  # as a buffer it would share a block with the frozen layer
    return net, torch.optim.AdamW([*net.head.parameters(), net.last.bias], lr=0.02)


def train_with_frozen_layer(kind, **options):
    """Return the final weights and the number of tensors that the last step broadcast.

    If the servers store the frozen layer, the loop modifies it manually in step 2.
    """
    worker, group = own_group(PAIRS)
    net, _ = frozen_net()
    outer = wrapped(net, kind, group)
    adamw = torch.optim.AdamW([parameter for parameter in net.parameters() if parameter.requires_grad], lr=0.02)
    with DistributedOptimizer(adamw, outer, timeout=60, **options) as optimizer:
        for step in optimizer.model.steps(14):
            optimizer.zero_grad()
            if step == 2 and options["store_frozen"]:
                net.first.weight.data.mul_(0.5)
            loss_of(outer, worker, step, group).backward()
            with mock.patch.object(ShareExchange, "write", autospec=True, side_effect=ShareExchange.write) as write:
                optimizer.step()
        return full_state_dict(net), len(write.call_args.args[1])


@pytest.mark.parametrize(("kind", "store"), [("ddp", True), ("fsdp", True), ("fsdp", False)])
@pytest.mark.cuda
@pytest.mark.rotating(1)
def test_frozen_parameters_are_not_broadcast_in_every_step(processes, run, kind, store):
    """The last step broadcasts only the three trained tensors. A manual change to a frozen layer still takes effect."""
    net, adamw = frozen_net()
    for step in range(14):
        adamw.zero_grad()
        if step == 2 and store:
            net.first.weight.data.mul_(0.5)
        (sum(loss_of(net, worker, step) for worker in range(2)) / 2).backward()
        adamw.step()
    for weights, broadcasts in processes.run(train_with_frozen_layer, kind=kind, store_frozen=store, **run):
        assert_close(weights, net.state_dict())
        assert broadcasts == 3  # the trained parameters


def one_rank_per_process(**options):
    _, group = own_group(ONE_PAIR)
    if group is None:
        return None
    net = wrapped(Net(), "ddp", group)
    place = {"rank": group.rank(), "ranks": 2, "timeout": 60}
    with DistributedOptimizer(paramserver.sgd(0.1), net.named_parameters(), **place, **options) as optimizer:
        for step in range(3):
            optimizer.zero_grad()
            loss_of(net, 0, step, group).backward()
            optimizer.step()
        return optimizer.model.rank, full_state_dict(net.module)


def test_a_script_with_one_rank_per_ddp_process_still_works(processes, run):
    """Each DDP process passes its own rank and named parameters. The result matches plain SGD."""
    net = Net()
    for step in range(3):
        net.zero_grad()
        loss_of(net, 0, step).backward()
        torch.optim.SGD(net.parameters(), lr=0.1).step()
    for rank, (model_rank, weights) in enumerate(processes.run(one_rank_per_process, **run)[:2]):
        assert model_rank == rank
        assert_close(weights, net.state_dict())


# --- Publisher


def publish(servers, name, with_group):
    _, group = own_group(UNEVEN)
    if group is None:
        return None
    net = wrapped(Net(), "fsdp", group)
    options = {"process_group": group} if with_group else {}
    with paramserver.connect(servers) as client:
        with paramserver.Publisher(client, name if with_group else f"{name}{group.rank()}", **options) as publisher:
            return publisher.publish(net.state_dict(), version=3).digest


@pytest.mark.cuda
def test_a_group_publishes_its_sharded_state_dict(processes, run):
    """Three FSDP2 processes publish one complete version. Without `process_group=`, each process raises."""
    digests = processes.run(publish, with_group=True, **run)[:3]
    with paramserver.connect(run["servers"]) as client:
        published = paramserver.Subscriber(client, run["name"]).pull()
    assert digests == [published.digest] * 3
    assert_close(published.torch(), Net().state_dict(), atol=0)
    for error in processes.errors(publish, with_group=False, **run)[:3]:
        assert "create the Publisher in all of them with process_group=" in error


def two_steps_per_iteration(servers, name, stop):
    """Each pair of processes is one rank. Return the weights, or nothing if the script stops after `stop` steps."""
    rank, group = own_group(PAIRS)
    net = wrapped(raw := Net(), "ddp", group)
    sgd = torch.optim.SGD(net.parameters(), 0.1)
    with DistributedOptimizer(sgd, net, name=name, servers=servers, rank=rank, ranks=2, timeout=60) as optimizer:
        optimizer.track()
        for step in optimizer.model.steps(6):
            for task in (0, 100):
                optimizer.zero_grad()
                loss_of(net, rank, step + task, group).backward()
                optimizer.step()
                if optimizer.model.step == stop:
                    return None
    return full_state_dict(raw)


def test_a_group_resumes_in_phase_in_an_iteration_with_two_steps(processes, run):
    processes.run(two_steps_per_iteration, **run, stop=4)
    expected = processes.run(two_steps_per_iteration, **run | {"name": "two steps"}, stop=None)
    torch.testing.assert_close(processes.run(two_steps_per_iteration, **run, stop=None), expected, rtol=0, atol=0)

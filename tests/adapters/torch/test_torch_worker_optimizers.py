"""Optimizers that run on the workers give the same results as DDP. Invalid input raises an error that names the
cause.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from functools import partial

import numpy as np
import pytest
import torch

import paramserver
from benchmarks.recipe.optimizers import Lamb, Lion
from paramserver import errors
from paramserver.lab.cluster import Cluster
from paramserver.torch import DistributedOptimizer, Embedding
from tests.adapters.torch.own import MUON, Run, assert_same, reference
from tests.adapters.torch.ranks import Job, Net, assert_equal, groups_of, loss_of, step_once
from tests.sampling import sample

REJECTED = {"LBFGS": "needs a closure", "SparseAdam": "the mean gradient is dense"}
STOCK = {name: kind for name, kind in vars(torch.optim).items() if isinstance(kind, type) and name != "Optimizer"}


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


def only(kind, **options):
    """Return a factory that builds a list with a single optimizer of this class."""
    return lambda groups, lr: [kind(groups, lr=lr, **options)]


MAKERS = {name: only(kind) for name, kind in STOCK.items() if name not in REJECTED}
MAKERS |= {"Muon": MUON, "Lion": only(Lion), "LAMB": only(Lamb), "amsgrad": only(torch.optim.Adam, amsgrad=True)}


@pytest.mark.parametrize(
    "name", sample(dict.fromkeys(["Adafactor", "Muon", "ASGD", "NAdam", "SGD", "Lion", *MAKERS]), 6)
)
@pytest.mark.rotating(2)
def test_every_optimizer_matches_ddp_through_a_restart(servers, name):
    run = Run(servers, MAKERS[name], kills=[(1, 2, "stepped")], update_on="workers", block_bytes=8192)
    for result in run.train(4):
        assert_same(result, reference(MAKERS[name], 4))
    assert not run.kills


@pytest.mark.parametrize("name", REJECTED)
def test_lbfgs_and_sparse_adam_are_rejected(servers, name):
    net = Net()
    with pytest.raises(errors.InvalidArgument, match=f"{name} is not supported.*{REJECTED[name]}"):
        Job(servers).wrap(STOCK[name](net.parameters()), net)


@pytest.mark.parametrize(
    ("make", "logged"),
    [(Lion, "Lion"), (partial(torch.optim.Adam, amsgrad=True), "Adam(amsgrad=True)"), (torch.optim.Adam, None)],
)
def test_only_an_optimizer_that_the_servers_lack_runs_on_the_workers(servers, caplog, make, logged):
    """Lion and AMSGrad fall back to the workers with one warning. Plain Adam runs on the servers."""
    net = Net()
    with caplog.at_level(logging.WARNING), Job(servers).wrap(make(net.parameters(), lr=0.1), net) as optimizer:
        for step in range(2):
            step_once(net, optimizer, step)
        assert (optimizer.model.spec.optimizer.kind == "replace") == bool(logged)
    assert caplog.text.count(f"the servers do not run {logged}") == bool(logged)


def compare(servers, loop, *, net=Net, make=Lamb, steps=3, **options):
    """Restart one rank before every step, and assert that it stays bit-identical to the plain optimizer."""
    job, theirs = Job(servers), net()
    plain = make(theirs.parameters(), lr=0.01)
    for step in range(steps):
        ours = net()
        with job.wrap(make(ours.parameters(), lr=0.01), ours, update_on="workers", **options) as optimizer:
            assert optimizer.model.step == step
            loop(ours, optimizer, step)
        loop(theirs, plain, step)
        assert_equal(ours, theirs)


@pytest.mark.cuda
def test_gradient_and_weight_edits_match_pytorch(servers):
    """The loop clamps gradients and weights in a network with buffers and a rarely used layer. It resumes exactly."""

    def loop(net, optimizer, step):
        optimizer.zero_grad()
        loss_of(net, step, branch=step == 2).backward()  # the branch gets its state late
        net.first.bias.grad.clamp_(-0.01, 0.01)
        optimizer.step()
        net.first.weight.data.clamp_(-0.3, 0.3)

    compare(servers, loop, net=partial(Net, norm=True), steps=4)


def test_a_backward_pass_after_the_last_step_is_not_used_by_the_next_run(servers):
    def loop(net, optimizer, step):
        step_once(net, optimizer, step)
        loss_of(net, 77).backward()

    compare(servers, loop)


def test_reentrant_checkpointing_with_tied_weights_matches_pytorch(servers):
    """A tied weight is used both inside and outside a reentrant checkpoint. Training matches plain PyTorch."""

    def loop(net, optimizer, step):
        optimizer.zero_grad()
        x = torch.full((2, 40), 1.0 + step, device=net.first.weight.device)
        torch.utils.checkpoint.checkpoint(net.last, net.first(x), use_reentrant=True).sum().backward()
        optimizer.step()

    compare(servers, loop)


def test_manually_assigned_gradients_match_pytorch(servers):
    """The loop assigns the results of `torch.autograd.grad` to `.grad` and never calls `backward()`. Training
    matches plain PyTorch.
    """

    def loop(net, optimizer, step):
        gradients = torch.autograd.grad(loss_of(net, step), list(net.parameters()))
        for parameter, gradient in zip(net.parameters(), gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()

    compare(servers, loop)


class Odd(torch.optim.Optimizer):
    """An optimizer whose state grows, uses other dtypes and layouts, and is partly stored in attributes."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr, "dtype": torch.float64})
        self.count, self.scale = 0, torch.ones(())

    def step(self, closure=None):
        self.count += 1
        self.scale = self.scale * 0.9
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state["history"] = torch.cat([state.get("history", parameter.new_zeros(0)), parameter.grad.flatten()] * 3)
            state["mean"] = state.get("mean", 0) + parameter.grad.t().to(self.param_groups[0]["dtype"]) / 3
            state["phase"] = state.get("phase", "") + "x"
            update = state["mean"].t() / self.count + state["history"].mean() * len(state["phase"])
            parameter.data.sub_((update * self.scale * self.param_groups[0]["lr"]).to(parameter.dtype))


@pytest.mark.cuda
def test_growing_state_with_mixed_dtypes_survives_restarts(servers):
    """The optimizer's state grows in every step. Each restart is exact, and only the newest state model remains."""

    def loop(net, optimizer, step):
        optimizer.zero_grad()
        net(torch.ones(2, 40).to(net.first.weight) * (1 + step)).square().mean().backward()
        optimizer.step()

    compare(servers, loop, net=lambda: Net().bfloat16(), make=Odd, steps=4, block_bytes=65536)
    with paramserver.connect(servers) as client:
        newest = max(model.model for model in client.models() if "." not in model.name)
        (store,) = (model.name for model in client.models() if f".state-{newest}-" in model.name)
    assert f"-{newest}-4-" in store


def test_accumulation_without_no_sync_survives_a_restart_in_any_pass(servers):
    """Each step has four backward passes. A restart after each of them leaves the weights bit-identical."""

    def trained(kills):
        job = Job(servers, 2)

        def train(rank):
            net = Net()
            try:
                with job.wrap(Lamb(net.parameters(), 0.01), net, rank) as optimizer:
                    if rank == 1 and optimizer.model.step:
                        loss_of(net, 99).backward()  # a warm-up before the loop belongs to no step
                    for step in optimizer.model.steps(4):
                        optimizer.zero_grad()
                        for part in range(4):
                            loss_of(net, 4 * step + part, rank).backward()
                            if (rank, step, part) in kills:
                                raise InterruptedError(kills.remove((rank, step, part)))
                        optimizer.step()
            except InterruptedError:
                return train(rank)
            return net

        return job.run(train)

    baseline, _ = trained([])
    for net in trained([(1, 0, 1), (0, 1, 3), (1, 2, 0), (1, 3, 2)]):
        assert_equal(net, baseline)


@pytest.mark.parametrize("how", ["scaler", "skip"])
def test_an_overflow_on_one_rank_skips_the_step_on_all(servers, how):
    """Rank 1 overflows in step 1. Both ranks leave their weights unchanged and agree on the loss scale."""
    job, options = Job(servers, 2), {"non_finite": paramserver.NonFinite.SKIP} if how == "skip" else {}

    def train(rank):
        net, skipped = Net(), []
        scaler = torch.amp.GradScaler(net.first.weight.device.type, init_scale=8.0, enabled=how == "scaler")
        with job.wrap(Lion(net.parameters(), 0.01), net, rank, max_grad_norm=1.0, **options) as optimizer:
            for step in optimizer.model.steps(3):
                optimizer.zero_grad()
                before = net.first.bias.clone()
                scaler.scale(loss_of(net, step, rank) * (torch.inf if (rank, step) == (1, 1) else 1)).backward()
                scaler.step(optimizer)
                scaler.update()
                skipped.append((optimizer.model.skipped, torch.equal(before, net.first.bias)))
        return skipped, scaler.get_scale(), optimizer.grad_norm

    first, second = job.run(train)
    assert first == second
    assert first[:2] == ([(False, False), (True, True), (False, False)], 4.0 if how == "scaler" else 1.0)


def test_a_non_finite_gradient_is_rejected_and_leaves_no_trace(servers):
    """A step with a NaN gradient precedes every normal step and raises. The result matches PyTorch running only the
    normal steps.
    """

    def loop(net, optimizer, step):
        if isinstance(optimizer, DistributedOptimizer):
            loss_of(net, 55).add(net.first.bias.sum() * torch.nan).backward()
            with pytest.raises(errors.NonFinite, match=r"first\.bias"):
                optimizer.step()
        step_once(net, optimizer, step)

    compare(servers, loop)


def test_weights_loaded_after_the_constructor_apply_only_to_a_new_run(servers):
    """The script loads the same weights at every start. A restart continues from the trained weights instead."""
    job, theirs = Job(servers), Net(seed=5)
    plain = Lion(theirs.parameters(), 0.01)
    for until in (1, 2):
        net = Net()
        with job.wrap(Lion(net.parameters(), 0.01), net) as optimizer:
            net.load_state_dict(Net(seed=5).state_dict())
            for step in optimizer.model.steps(until):
                step_once(net, optimizer, step)
                step_once(theirs, plain, step)
        assert_equal(net, theirs)


# --- bad input


class Random(Lion):
    def step(self, closure=None):
        self.param_groups[0]["params"][1].data.add_(torch.rand(()))


class Unstorable(Lion):
    def step(self, closure=None):
        self.state[self.param_groups[0]["params"][1]]["solver"] = object()


@pytest.mark.parametrize(
    ("makers", "message"),
    [
        ((Random, Random), r"parameters\['first.bias'\] has different values"),
        ((Lion, Lamb), "the optimizer is '(Lion|Lamb)' and '(Lion|Lamb)'"),
        ((Lion, lambda parameters, lr: Lion(parameters, 2 * lr)), r"param_groups\[0\]\['lr'\] is 0.0\d and 0.0\d"),
    ],
    ids=["random", "class", "rate"],
)
def test_ranks_that_diverge_get_an_error_and_store_nothing(servers, makers, message):
    """The ranks use random updates, different optimizers or different rates. Both raise, and a corrected script then
    matches a new run.
    """
    job = Job(servers, 2)

    def train(rank, make, steps):
        net = Net()
        with job.wrap(make(net.parameters(), 0.01), net, rank) as optimizer:
            for step in optimizer.model.steps(steps):
                step_once(net, optimizer, step, rank)
        return net

    def fail(rank):
        with pytest.raises(errors.FailedPrecondition, match=f"diverged before step 1: on ranks . and ., {message}"):
            train(rank, makers[rank], 2)

    job.run(fail)
    corrected = job.run(lambda rank: train(rank, Lion, 2))
    job.name += "-new"
    assert_equal(corrected[0], job.run(lambda rank: train(rank, Lion, 2))[1])


def test_unstorable_optimizer_state_raises_with_its_path(servers):
    net = Net()
    with (
        pytest.raises(errors.InvalidArgument, match=r"\['first.bias'\]\['solver'\] is a object"),
        Job(servers).wrap(Unstorable(net.parameters(), 0.1), net) as optimizer,
    ):
        step_once(net, optimizer, 0)


def test_an_optimizer_that_hides_other_optimizers_is_rejected(servers):
    net = Net()
    outer = Lion(groups_of(net), 0.1)
    outer.inner = MUON(groups_of(net), 0.1)
    with pytest.raises(errors.InvalidArgument, match=r"Lion\.inner holds an optimizer.*pass a list"):
        Job(servers).wrap(outer, net)


def test_a_run_resumes_only_with_its_own_optimizer(servers):
    """A run trained with Lion is reopened with Lamb, then with Adam. Both attempts raise."""
    job, net = Job(servers), Net()
    with job.wrap(Lion(net.parameters(), 0.1), net) as optimizer:
        step_once(net, optimizer, 0)
    with pytest.raises(errors.FailedPrecondition, match="trained with Lion, but the script uses Lamb"):
        job.wrap(Lamb(net.parameters(), 0.1), net)
    with pytest.raises(errors.SpecMismatch, match="runs on the workers"):
        job.wrap(torch.optim.Adam(net.parameters()), net)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mode": paramserver.asp()}, "asynchronous training"),
        ({"mode": paramserver.bsp(elastic=True)}, "elastic training"),
        ({"codec": "int8"}, "codec='int8'"),
        ({"clip_norm": 1.0}, "clip_norm"),
        ({"weights_codec": "bf16"}, "weights_codec"),
        ({"process_group": object()}, "process group"),
        ({"table": True}, "the embedding table 'table"),
    ],
)
def test_unsupported_option_is_rejected_with_its_name(servers, options, message):
    net, options = Net(), dict(options)
    if options.pop("table", False):
        net.table = Embedding(10, 4)
    with pytest.raises(errors.InvalidArgument, match=rf"{message}.* is not supported .* on the workers \(Lion\)"):
        Job(servers).wrap(Lion(net.parameters(), 0.1), net, **options)


def test_the_original_optimizer_and_a_second_tracked_one_are_rejected(servers):
    """Stepping a wrapped Lion optimizer directly raises. After `track()`, wrapping another optimizer raises and
    recommends a list of optimizers.
    """
    net, other = Net(), Net()
    with Job(servers).wrap(lion := Lion(net.parameters(), 0.1), net) as optimizer:
        with pytest.raises(errors.FailedPrecondition, match="original Lion"):
            lion.step()
        optimizer.track()
        with pytest.raises(errors.FailedPrecondition, match="pass a list of optimizers"):
            Job(servers).wrap(torch.optim.Adam(other.parameters()), other)


class Remembering(torch.optim.Optimizer):
    """Keeps its state in plain attributes instead of `self.state`, alongside constants that refer to the parameters."""

    def __init__(self, groups, lr):
        super().__init__(groups, {"lr": lr})
        self.parameters = [parameter for group in self.param_groups for parameter in group["params"]]
        self.index, self.kinds = (
            {parameter: at for at, parameter in enumerate(self.parameters)},
            {"all": set(self.parameters)},
        )
        self.counts, self.norms, self.last = defaultdict(int), [], deque(maxlen=2)
        self.phase, self.decay = "first", np.ones(1)

    @torch.no_grad()
    def step(self, closure=None):
        self.norms.append(float(self.parameters[0].grad.norm()))
        self.last.append(self.parameters[0].grad.norm())
        self.counts[len(self.norms)] += 1
        self.decay *= 0.9
        scale = (sum(self.norms) + float(sum(self.last))) * self.decay[0] / len(self.counts) / len(self.phase)
        self.phase = "afterwards"
        for parameter in self.kinds["all"]:
            parameter.sub_(parameter.grad, alpha=self.param_groups[0]["lr"] * scale / (1 + self.index[parameter]))


def test_lists_and_other_plain_attributes_survive_a_restart_of_all_ranks(servers):
    run = Run(servers, only(Remembering), kills=[(0, 2, "stepped"), (1, 2, "stepped")])
    for result in run.train(4):
        assert_same(result, reference(only(Remembering), 4))
    assert not run.kills


@pytest.mark.parametrize(("key", "one"), [(lambda parameter: parameter, 1), (id, 1), (id, torch.ones(()))])
def test_per_parameter_state_in_an_attribute_is_rejected(servers, key, one):
    """An optimizer keeps per-parameter values in `self.counts` instead of `self.state`. Training raises and names
    the attribute.
    """

    class Counting(Lion):
        def step(self, closure=None):
            self.counts = {key(parameter): one for parameter in self.param_groups[0]["params"]}
            super().step()

    with pytest.raises(errors.InvalidArgument, match=r"Counting\.counts holds state that is missing"):
        Run(servers, only(Counting), ranks=1).train(2)

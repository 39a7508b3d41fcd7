"""Tests that `local_update=True` is bit-identical to the servers' update and leaves the mean gradient in `.grad`."""

import logging

import pytest
import torch
from torch.utils.checkpoint import checkpoint

import paramserver
from paramserver.errors import DeadlineExceeded, FailedPrecondition, InvalidArgument, NonFinite
from paramserver.worker.push.local_update import LocalStep
from tests.adapters.devices import DEVICE
from tests.adapters.torch.ranks import Job, Net, assert_equal, groups_of, loss_of

STEPS = 5
NOT_THE_MEAN = ".grad holds this rank's gradient instead of the mean"


def plain(net, optimizer, step, rank):
    loss_of(net, step, rank).backward()
    optimizer.step()


def train(servers, one_step, *, dtype=torch.float32, norm=False, **options):
    """The module of rank 0 after a run of two ranks."""
    job = Job(servers, 2)

    def run(rank):
        net = Net(norm=norm).to(dtype)
        net.register_forward_pre_hook(lambda _, given: (given[0].to(dtype),))
        with job.wrap(torch.optim.AdamW(groups_of(net), lr=0.01), net, rank, max_grad_norm=0.5, **options) as optimizer:
            for step in optimizer.model.steps(STEPS):
                optimizer.zero_grad()
                one_step(net, optimizer, step, rank)
        return net

    first, second = job.run(run)
    assert_equal(second, first)
    return first


def assert_as_without_overlap(servers, one_step, **options):
    expected = train(servers, one_step, overlap=False, **options)
    assert_equal(train(servers, one_step, local_update=True, **options), expected)


@pytest.fixture
def pulled(monkeypatch):
    """The steps in which a rank pulled optimizer state."""
    steps, restore = set(), LocalStep.restore
    monkeypatch.setattr(LocalStep, "restore", lambda self, blocks: steps.add(self._step) or restore(self, blocks))
    return steps


@pytest.mark.parametrize(
    "options",
    [{}, {"norm": True}, {"dtype": torch.bfloat16}, {"log_codec": "bf16"}, {"weights_codec": "fp16"}],
    ids=str,
)
@pytest.mark.cuda
@pytest.mark.rotating(1)
def test_the_weights_are_bit_identical_and_state_is_pulled_only_once(servers, pulled, caplog, options):
    assert_as_without_overlap(servers, plain, **options)
    assert pulled == {0}
    assert NOT_THE_MEAN not in caplog.text


def mean_of_both_ranks(net, backward):
    gradients = []
    for rank in range(2):
        copy = Net()
        copy.load_state_dict(net.state_dict())
        backward(copy, rank)
        gradients.append([parameter.grad for parameter in copy.parameters()])
    given = [[gradient for gradient in pair if gradient is not None] for pair in zip(*gradients, strict=True)]
    return [sum(pair) / 2 if pair else None for pair in given]


def checkpointed(net, step, rank):
    x = torch.randn(8, 40, generator=torch.Generator().manual_seed(100 * step + rank), requires_grad=True)
    net.last(checkpoint(net.norm, x.to(DEVICE), use_reentrant=True)).square().mean().backward()


@pytest.mark.parametrize(
    "backward",
    [
        lambda net, step, rank: loss_of(net, step, rank).backward(),
        lambda net, step, rank: loss_of(net, step, rank, branch=step % 3 > rank).backward(),
        checkpointed,
    ],
    ids=["plain", "unused on one rank or both", "reentrant checkpoint"],
)
@pytest.mark.cuda
def test_grad_holds_the_mean_after_every_backward_pass(servers, backward):
    """After backward(), `.grad` equals the exact mean of both ranks, even with unused layers or checkpointing."""

    def checked(net, optimizer, step, rank):
        expected = mean_of_both_ranks(net, lambda copy, other: backward(copy, step, other))
        backward(net, step, rank)
        torch.testing.assert_close([parameter.grad for parameter in net.parameters()], expected, rtol=0, atol=0)
        optimizer.step()

    def unchecked(net, optimizer, step, rank):
        backward(net, step, rank)
        optimizer.step()

    assert_equal(train(servers, checked, local_update=True), train(servers, unchecked, overlap=False))


@pytest.mark.cuda
def test_no_sync_and_a_gather_before_the_step_do_not_change_the_result(servers, caplog):
    """Each step accumulates a gradient under `no_sync()` and gathers a value before `step()`. The result matches a
    run without overlap.
    """

    def accumulated(net, optimizer, step, rank):
        with optimizer.no_sync():
            loss_of(net, step + 50, rank).backward()
        loss_of(net, step, rank, branch=False).backward()
        assert optimizer.model.gather(rank, step=step) == [0, 1]
        optimizer.step()

    assert_as_without_overlap(servers, accumulated)
    assert NOT_THE_MEAN not in caplog.text


def second_pass(net, optimizer, step, rank):
    loss_of(net, step, rank, branch=bool(rank)).backward()
    if step == 2:
        loss_of(net, 50, rank).backward()
    optimizer.step()


def discarded_on_one_rank(net, optimizer, step, rank):
    if (step, rank) == (2, 1):
        loss_of(net, 50, rank).backward()
        optimizer.zero_grad()
    plain(net, optimizer, step, rank)


def exception_in_backward(net, optimizer, step, rank):
    if (step, rank) == (2, 1):
        hook = net.first.bias.register_hook(lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            loss_of(net, 50, rank).backward()
        hook.remove()
        optimizer.zero_grad()
    plain(net, optimizer, step, rank)


def rate_set_after_backward(net, optimizer, step, rank):
    loss_of(net, step, rank).backward()
    optimizer.param_groups[0]["lr"] = 0.02 / (1 + step)
    optimizer.step()


def gradient_set_by_hand(net, optimizer, step, rank):
    loss_of(net, step, rank, branch=False).backward()
    net.branch.bias.grad = torch.full((40,), 1.0 + rank, device=DEVICE)
    optimizer.step()


def non_finite_then_repeated(net, optimizer, step, rank):
    if (step, rank) == (2, 0):
        (loss_of(net, step, rank) * torch.inf).backward()
        with pytest.raises(NonFinite):
            optimizer.step()
        optimizer.zero_grad()
    plain(net, optimizer, step, rank)


@pytest.mark.parametrize(
    "one_step",
    [
        second_pass,
        discarded_on_one_rank,
        exception_in_backward,
        rate_set_after_backward,
        gradient_set_by_hand,
        non_finite_then_repeated,
    ],
)
@pytest.mark.cuda
def test_irregular_step_is_bit_identical_to_a_run_without_overlap(servers, caplog, one_step):
    """Extra, discarded or failed passes and late changes give the same weights, with a warning about `.grad`."""
    with caplog.at_level(logging.WARNING):
        assert_as_without_overlap(servers, one_step)
    assert NOT_THE_MEAN in caplog.text
    assert "a restart may change its result" in caplog.text


def test_a_timeout_in_backward_names_a_gather_before_the_step_as_a_cause(servers):
    job, net = Job(servers, 2), Net()
    with job.wrap(torch.optim.AdamW(net.parameters()), net, local_update=True) as optimizer:
        optimizer._participant.gradients._timeout = 0.2  # only this wait is short; rank 1 never sends
        with pytest.raises(DeadlineExceeded, match=r"backward\(\) waits for.*gather\(\) after step\(\)") as raised:
            loss_of(net, 0).backward()
        assert raised.value.why


@pytest.mark.cuda
def test_ranks_may_run_their_layers_in_different_orders(servers):
    """The ranks run three layers in opposite orders and swap orders at every step. The result matches a run without
    overlap.
    """

    def reordered(net, optimizer, step, rank):
        x = torch.randn(8, 40, generator=torch.Generator().manual_seed(100 * step + rank))
        layers = [net.first, net.norm, net.branch][:: 1 if (step + rank) % 2 else -1]
        torch.nn.Sequential(*layers)(x.to(DEVICE)).square().mean().backward()
        optimizer.step()

    assert_as_without_overlap(servers, reordered)


@pytest.mark.parametrize("tracked", [False, True])
@pytest.mark.parametrize("overflow_at", [0, 2])
@pytest.mark.cuda
@pytest.mark.rotating(1)
def test_an_overflow_on_one_rank_skips_the_step(servers, tracked, overflow_at):
    """Rank 1 overflows once. Both ranks skip that step, and the weights equal a run without overlap."""
    scalers = {}

    def scaled(net, optimizer, step, rank):
        if step == 0:
            scalers[rank] = torch.amp.GradScaler(DEVICE, init_scale=64.0)
            if tracked:
                optimizer.track(scaler=scalers[rank])
        overflows = (step, rank) == (overflow_at, 1)
        scalers[rank].scale(loss_of(net, step, rank) * (torch.inf if overflows else 1)).backward()
        scalers[rank].step(optimizer)
        scalers[rank].update()
        assert optimizer.model.skipped == (step == overflow_at)

    assert_as_without_overlap(servers, scaled)


@pytest.mark.cuda
def test_changes_to_the_mean_are_rejected(servers):
    """Unscaling with an untracked scaler or clipping manually makes the step raise with the remedy."""
    net, scaler = Net(), torch.amp.GradScaler(DEVICE)
    with Job(servers).wrap(torch.optim.AdamW(net.parameters()), net, local_update=True) as optimizer:
        scaler.scale(loss_of(net, 0)).backward()
        scaler.unscale_(optimizer)
        with pytest.raises(FailedPrecondition, match=r"track\(scaler=scaler\)"):
            scaler.step(optimizer)
    with Job(servers).wrap(torch.optim.AdamW(net.parameters()), net, local_update=True) as optimizer:
        optimizer.zero_grad()
        loss_of(net, 0).backward()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 0.01)
        with pytest.raises(FailedPrecondition, match="max_grad_norm"):
            optimizer.step()


def test_weights_loaded_after_the_constructor_are_the_initial_ones(servers):
    def loading(net, optimizer, step, rank):
        if step == 0:
            net.load_state_dict(Net(seed=7).state_dict())
        plain(net, optimizer, step, rank)

    assert_as_without_overlap(servers, loading)


@pytest.mark.cuda
def test_a_restarted_rank_pulls_the_state_once(servers, pulled):
    """Rank 1 restarts at step 3. Optimizer state is pulled only at steps 0 and 3, and the weights are bit-identical."""
    job = Job(servers, 2)

    def run(rank):
        for until in (3, STEPS) if rank else (STEPS,):
            net = Net()
            stock = torch.optim.AdamW(groups_of(net), lr=0.01)
            with paramserver.connect(servers) as client:
                with job.wrap(stock, net, rank, max_grad_norm=0.5, local_update=True, servers=client) as optimizer:
                    optimizer.track()
                    for step in optimizer.model.steps(until):
                        optimizer.zero_grad()
                        loss_of(net, step, rank).backward()
                        assert optimizer.model.gather(rank, step=step) == [0, 1]
                        optimizer.step()
        return net

    assert_equal(job.run(run)[1], train(servers, plain))
    assert pulled == {0, 3}


def test_asynchronous_training_and_process_groups_are_rejected(servers):
    net = Net()
    with pytest.raises(InvalidArgument, match="needs synchronous training"):
        Job(servers).wrap(torch.optim.AdamW(net.parameters()), net, local_update=True, mode=paramserver.asp())
    with pytest.raises(InvalidArgument, match="process group"):
        Job(servers).wrap(torch.optim.AdamW(net.parameters()), net, local_update=True, process_group=object())

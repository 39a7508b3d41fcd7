"""Tests that DiLoCo synchronizes all model state or reports why it cannot, and that no worker stalls."""

from __future__ import annotations

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import accelerate
import pytest
import torch

import paramserver
from paramserver.errors import FailedPrecondition, InvalidArgument, NonFinite
from paramserver.torch import DiLoCo
from tests.adapters.torch.ranks import Net, assert_close, assert_equal, loss_of
from tests.sampling import pairs

AVERAGE = paramserver.sgd(1.0)


@pytest.fixture
def run(servers, request):
    return {"servers": servers, "name": request.node.name, "codec": "fp32", "timeout": 60}


@pytest.fixture
def client(servers):
    with paramserver.connect(servers) as connected:
        yield connected


def sgd(net):
    return torch.optim.SGD(net.parameters(), lr=0.05)


def step(net, inner, number=0, rank=0, factor=1.0):
    inner.zero_grad()
    (factor * loss_of(net, number, rank)).backward()
    inner.step()


def both(work):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(work, range(2)))


def joined(net, **options):
    """Join the run and leave it. Return `net`, which then has the run's weights."""
    DiLoCo(net, sgd(net), **options).close()
    return net


@pytest.mark.parametrize(("codec", "outer"), [("fp32", None), ("topk", paramserver.adam(0.1))])
def test_buffers_are_averaged_exactly_whatever_the_codec_and_outer_optimizer(run, client, codec, outer):
    """Two workers take one and three steps. Float buffers get the weighted mean, and counters the lowest rank's
    value.
    """
    options = run | {"codec": codec, "outer": outer, "min_workers": 2, "grace": 60}

    def work(rank):
        net, before = Net(norm=True), {}
        net.register_buffer("mask", torch.tensor([0.1, -torch.inf]))
        inner = sgd(net)
        inner.register_step_post_hook(lambda *_: before.update({k: v.clone() for k, v in net.named_buffers()}))
        with DiLoCo(net, inner, sync_every=1 + 2 * rank, **options) as diloco:
            for number in diloco.steps(rounds=1):
                step(net, inner, number, rank)
            return net, before, diloco.models[0].rank

    results = both(work)
    (first_net, first, _), (second_net, second, _) = results
    assert_equal(first_net, second_net)
    for name in ("norm.running_mean", "norm.running_var"):
        torch.testing.assert_close(first_net.get_buffer(name), (first[name] + 3 * second[name]) / 4)
    assert torch.equal(first_net.mask, torch.tensor([0.1, -torch.inf]))
    lowest = min(results, key=lambda worker: worker[2])
    assert first_net.norm.num_batches_tracked == lowest[1]["norm.num_batches_tracked"]
    newcomer = Net(seed=1, norm=True)
    newcomer.register_buffer("mask", torch.zeros(2))
    assert_equal(joined(newcomer, **options), first_net)


def test_the_outer_learning_rate_of_a_run_with_buffers_can_change(run):
    """After the outer rate is set to zero, the weights stop changing, but the BatchNorm statistics still update."""
    net = Net(norm=True)
    inner = sgd(net)
    with DiLoCo(net, inner, sync_every=1, **run) as diloco:
        for _ in diloco.steps(rounds=diloco.models[0].set_learning_rate(0.0)):
            step(net, inner)
        weight, mean = net.first.weight.clone(), net.norm.running_mean.clone()
        step(net, inner)
    assert torch.equal(net.first.weight, weight)
    assert not torch.equal(net.norm.running_mean, mean)


def test_run_created_without_buffers_resumes_with_a_warning(run, client, caplog):
    old = {name: parameter.detach().numpy() for name, parameter in Net(norm=True).named_parameters()}
    client.model(run["name"], old, optimizer=AVERAGE, mode=paramserver.rounds(), initial=old)
    net = joined(Net(seed=1, norm=True), outer=AVERAGE, **run)
    assert_equal(net, Net(norm=True))
    assert "created without the buffers norm.running_mean" in caplog.text


@pytest.mark.parametrize(
    ("options", "dtype"), pairs([{}, {"alpha": 0.5}, {"delay": 1, "fragments": 2}], [torch.bfloat16, torch.float16])
)
@pytest.mark.rotating(1)
def test_half_precision_rounding_does_not_change_the_global_weights(run, client, dtype, options):
    """A half-precision worker takes steps without gradients. The stored float32 weights stay bit-identical."""
    options = run | options | {"outer": AVERAGE, "sync_every": 2}
    expected = joined(Net(), **options)
    net = Net().to(dtype)
    inner = sgd(net)
    with DiLoCo(net, inner, **options) as diloco:
        for _ in diloco.steps(rounds=3):
            inner.step()
    assert_equal(joined(Net(seed=1), **options), expected)


def test_compiled_and_plain_modules_share_a_run(run, client):
    joined(torch.compile(Net(), backend="eager"), **run)
    assert [tensor.name for tensor in client.describe(run["name"]).spec.tensors] == list(dict(Net().named_parameters()))


# --- frozen, foreign and loaded parameters


def frozen(seed=0):
    net = Net(seed)
    net.branch.requires_grad_(False)
    return net


@pytest.mark.parametrize("by", ["inner", "another optimizer"])
def test_a_layer_that_is_unfrozen_later_is_rejected(run, by):
    """A layer that was frozen when the run was created is unfrozen after one step. The next step raises and names
    its parameter.
    """
    net = frozen()
    inner = sgd(net if by == "inner" else torch.nn.ModuleList([net.first, net.norm, net.last]))
    with DiLoCo(net, inner, sync_every=1, **run):
        step(net, inner)
        net.branch.requires_grad_(True)
        with pytest.raises(FailedPrecondition, match=r"'branch\.weight' was frozen when the run was created"):
            step(net, inner)


def test_stored_layer_can_be_frozen_and_unfrozen(run):
    """A layer that was trainable when the run was created is frozen for one step. The result matches plain SGD."""
    options = run | {"outer": AVERAGE, "sync_every": 1}
    joined(Net(), **options)
    net, plain = frozen(seed=1), frozen()
    inner, optimizer = sgd(net), sgd(plain)
    with DiLoCo(net, inner, **options):
        for number in range(3):
            for module, its_optimizer in ((net, inner), (plain, optimizer)):
                module.branch.requires_grad_(number > 0)
                step(module, its_optimizer, number)
    assert_close(joined(Net(seed=2), **options), plain)


def test_frozen_layers_must_be_equal_and_are_not_stored(run, client):
    joined(frozen(), **run)
    joined(frozen().bfloat16(), **run)
    with pytest.raises(FailedPrecondition, match=r"frozen parameters of this worker \(branch\.weight"):
        joined(frozen(seed=1), **run)
    assert "branch.weight" not in client.model(run["name"]).pull()


def test_a_parameter_outside_the_module_is_rejected(run):
    """An optimizer parameter that is not in the module raises, whether it is present at the start or added later."""
    net, extra = Net(), torch.nn.Parameter(torch.ones(1))
    with pytest.raises(InvalidArgument, match="not in net"):
        DiLoCo(net, torch.optim.SGD([*net.parameters(), extra], lr=0.1), **run)
    inner = sgd(net)
    with DiLoCo(net, inner, **run):
        inner.add_param_group({"params": [extra]})
        extra.sum().backward()
        with pytest.raises(FailedPrecondition, match="not in net"):
            inner.step()


@pytest.mark.parametrize("steps", [0, 3])
@pytest.mark.parametrize("part", ["", "branch"])
@pytest.mark.each_value
def test_weights_loaded_after_diloco_starts_are_rejected(run, steps, part):
    """A step after load_state_dict() raises. Restoring the previous weights or calling reset() allows training
    again.
    """
    net = Net()
    inner = sgd(net)
    with DiLoCo(net, inner, sync_every=2, **run) as diloco:
        for number in range(steps):
            step(net, inner, number)
        own = {name: value.clone() for name, value in net.state_dict().items()}
        net.get_submodule(part).load_state_dict(Net(seed=1).get_submodule(part).state_dict())
        with pytest.raises(FailedPrecondition, match="was loaded after DiLoCo was created"):
            step(net, inner)
        net.load_state_dict(own)  # as after an evaluation with other weights
        step(net, inner)
        net.load_state_dict(Net(seed=1).state_dict())
        diloco.reset()
        step(net, inner)


def test_a_replaced_parameter_is_rejected_and_an_early_change_is_reported(run, caplog):
    """Modifying a parameter before the first step logs a warning. Replacing a layer raises."""
    net = Net()
    inner = sgd(net)
    with DiLoCo(net, inner, sync_every=2, **run):
        net.branch.bias.data.zero_()
        step(net, inner)
        assert "'branch.bias' was changed before the first local step" in caplog.text
        net.branch = torch.nn.Linear(40, 40)
        with pytest.raises(FailedPrecondition, match=r"'branch\.weight' was added, replaced or removed"):
            step(net, inner)


# --- values that are not finite


@pytest.mark.parametrize(
    ("where", "policy"), pairs(["gradient", "buffer"], [paramserver.NonFinite.SKIP, paramserver.NonFinite.REJECT])
)
def test_a_nan_excludes_only_its_worker(run, client, caplog, policy, where):
    """A worker with a non-finite value gets weight 0 in that round, adopts the healthy result and joins the next
    round.
    """
    options = run | {"outer": AVERAGE, "sync_every": 1, "min_workers": 2, "grace": 60, "non_finite": policy}
    healthy = Net(norm=True)
    step(healthy, torch.optim.AdamW(healthy.parameters()))

    def work(rank):
        net = Net(norm=True)
        inner = torch.optim.AdamW(net.parameters())
        with DiLoCo(net, inner, **options) as diloco:
            if rank and where == "buffer":
                net.norm.running_var[3] = torch.inf
            raises = rank and policy is paramserver.NonFinite.REJECT
            with pytest.raises(NonFinite, match=r"diloco\.reset\(\)") if raises else contextlib.nullcontext():
                step(net, inner, factor=torch.nan if rank and where == "gradient" else 1.0)
            if raises:
                diloco.reset()
            assert_close(net, healthy)
            step(net, inner, 1)
        return net

    assert_equal(*both(work))
    weights = [sorted(member.weight for member in round_record.members) for round_record in client.rounds(run["name"])]
    assert weights == [[0, 1], [1, 1]]
    assert "this worker is excluded from round 0" in caplog.text


# --- the schedule


def test_a_new_worker_continues_the_learning_rate_schedule_through_accelerate(run):
    """A new worker resumes after round 1 with an Accelerate optimizer. Its rates continue from `global_step`."""

    def train(rounds):
        net, rates = Net(), []
        net, inner = accelerate.Accelerator(cpu=True).prepare(net, sgd(net))
        with DiLoCo(net, inner, sync_every=4, fragments=2, **run) as diloco:
            assert [model.spec.internal for model in diloco.models] == [True, True], "a token would not cover them"
            scheduler = torch.optim.lr_scheduler.LambdaLR(inner, lambda _: 1 / (1 + diloco.global_step))
            for number in diloco.steps(rounds=rounds):
                rates.append(inner.param_groups[0]["lr"])
                step(net, inner, number)
                scheduler.step()
        return rates

    assert train(1) + train(3) == pytest.approx([0.05 / (1 + number) for number in range(12)])


def test_a_restarted_worker_exchanges_the_fragment_that_the_other_waits_for(run, caplog):
    """A worker leaves after nine steps and rejoins at step 8. Both workers finish without a warning."""
    options = run | {"sync_every": 6, "fragments": 3, "min_workers": 2, "grace": 60}

    def work(rank):
        starts = []
        for steps in (9, 100) if rank else (100,):
            net = Net()
            inner = sgd(net)
            with DiLoCo(net, inner, **options) as diloco:
                starts.append(diloco.global_step)
                for number, _ in zip(range(steps), diloco.steps(rounds=3), strict=False):
                    step(net, inner, number, rank)
        return starts

    assert both(work) == [[0], [0, 8]]
    assert not caplog.records


def test_a_late_worker_catches_up_with_all_fragments_at_once(run):
    """A worker is 16 steps behind. Its first exchange brings all three fragments up to date."""
    options = run | {"sync_every": 6, "fragments": 3, "grace": 0}
    slow, quick = Net(), Net()
    slow_inner, quick_inner = sgd(slow), sgd(quick)
    with DiLoCo(slow, slow_inner, **options) as behind:
        with DiLoCo(quick, quick_inner, **options):
            for number in range(16):
                step(quick, quick_inner, number)
        for number in range(2):
            step(slow, slow_inner, number)
        assert (behind.round, behind.global_step) == (2, 16)
        assert_equal(slow, joined(Net(), **options))


@pytest.mark.parametrize("loop", ["steps", "while"])
@pytest.mark.rotating(1)
def test_every_worker_leaves_when_one_was_late_for_the_last_round(run, monkeypatch, loop):
    """One worker starts only when the other is about to block on the final round. Both loops still terminate."""
    monkeypatch.setattr("paramserver.worker.adapters.local_steps.run.PATIENCE_S", 0.01)
    blocked = threading.Event()

    def work(rank):
        net = Net()
        inner = sgd(net)
        with DiLoCo(net, inner, sync_every=3, min_workers=2, grace=0, **run) as diloco:
            for number in diloco.steps(rounds=1) if loop == "steps" else range(10**6):
                if diloco.round >= 1:
                    break
                if rank:
                    blocked.wait()
                elif number == 5:
                    blocked.set()
                step(net, inner, number)
            return diloco.round

    assert min(both(work)) >= 1

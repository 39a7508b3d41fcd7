"""Tests that steps skip frozen parameters and send half-precision tensors in 16 bits, without changing the results."""

from __future__ import annotations

import copy
import logging
import threading
from collections import Counter
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file

import paramserver
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.common import fingerprint
from paramserver.worker.adapters.pytorch.optimizer.weights import changes, transfer
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.pull import puller
from paramserver.worker.push.arrivals import Arrivals
from paramserver.worker.push.contributions import Contributions
from tests.adapters.devices import DEVICE
from tests.adapters.torch.ranks import Job, assert_close, assert_equal

TRAINED = 4 * 32 * 32
FP32 = {"codec": "fp32", "weights_codec": "fp32"}


class Tuned(torch.nn.Module):
    """A trained layer of one block between two frozen ones of four blocks each."""

    def __init__(self, seed=0, norm=False):
        super().__init__()
        self.below, self.adapter = torch.nn.Linear(128, 32), torch.nn.Linear(32, 32, bias=False)
        self.norm = torch.nn.BatchNorm1d(32, affine=False) if norm else torch.nn.Identity()
        self.above = torch.nn.Linear(32, 128, bias=False)
        rng = torch.Generator().manual_seed(seed)
        for parameter in self.parameters():
            parameter.data = torch.randn(parameter.shape, generator=rng) / 8
        self.below.requires_grad_(False)
        self.above.requires_grad_(False)
        self.to(DEVICE)

    def forward(self, x):
        x = self.below(x.to(self.below.weight.dtype)).tanh()
        x = self.norm(self.adapter(x.to(self.adapter.weight.dtype)).float())
        return self.above(x.to(self.above.weight.dtype))


def loss_of(net, step, rank=0):
    x = torch.randn(8, 128, generator=torch.Generator().manual_seed(100 * step + rank)).to(DEVICE)
    return (net(x).float() - x).square().mean()


def train(net, optimizer, steps, ranks=(0,)):
    for step in steps:
        optimizer.zero_grad()
        for rank in ranks:
            (loss_of(net, step, rank) / len(ranks)).backward()
        optimizer.step()


def adamw(net, everything=False):
    return torch.optim.AdamW((net if everything else net.adapter).parameters(), lr=0.01)


@pytest.fixture
def traffic(monkeypatch):
    """Counts the payload bytes that steps send and receive, and those of pulls. A retry is not counted again."""
    counts, seen, lock = Counter(), {}, threading.Lock()
    of_block, store, copy_block = Contributions.of_block, Arrivals.store, puller.copy_block

    def count(what, owner, block, given):
        key = what, id(owner), block, getattr(given, "version", 0)
        with lock:
            if len(given.payload) and key not in seen:
                seen[key] = owner
                counts[what] += len(given.payload)
        return given

    def count_sent(self, block, *more):
        return count("sent", self, block, of_block(self, block, *more))

    def count_received(self, block, given, reply):
        return store(self, block, count("received", self, block, given), reply)

    def count_pull(given, layout, target, *more):
        return copy_block(count("pulled", target, given.block, given), layout, target, *more)

    monkeypatch.setattr(Contributions, "of_block", count_sent)
    monkeypatch.setattr(Arrivals, "store", count_received)
    monkeypatch.setattr(puller, "copy_block", count_pull)
    return counts


@pytest.fixture
def large(monkeypatch):
    """Treats the frozen parameters as too large to be fingerprinted in every step."""
    monkeypatch.setattr(changes, "FULL_CHECK_BYTES", 4096)


# --- frozen parameters


@pytest.mark.parametrize("everything", [False, True])
@pytest.mark.parametrize("options", [{}, {"store_frozen": False}, {"overlap": False}, {"mode": paramserver.asp()}])
@pytest.mark.cuda
@pytest.mark.rotating(2)
def test_a_step_transfers_only_the_trained_parameters(servers, traffic, everything, options):
    """A partly frozen network trains for four steps. Only the trainable bytes are sent and received, and the result
    matches PyTorch.
    """
    net, expected = Tuned(), Tuned()
    with Job(servers).wrap(adamw(net, everything), net, **options) as optimizer:
        traffic.clear()
        train(net, optimizer, range(4))
    assert +traffic == {"sent": 4 * TRAINED, "received": 4 * TRAINED}
    train(expected, adamw(expected, everything), range(4))
    assert_close(net, expected)


def test_frozen_parameters_are_not_transferred_with_an_explicit_codec_or_with_buffers(servers, traffic):
    net = Tuned(norm=True)
    with Job(servers).wrap(adamw(net, everything=True), net, weights_codec="bf16") as optimizer:
        train(net, optimizer, range(1))
        traffic.clear()
        train(net, optimizer, range(1, 13))
    assert (traffic["received"], traffic["pulled"]) == (12 * (TRAINED // 2 + 4 * 65), 0)


def test_frozen_parameters_are_neither_copied_nor_fingerprinted_in_every_step(servers, large, monkeypatch):
    """In 16 steps, a large frozen tensor is never written and is fully fingerprinted only two to four times."""
    net, sizes, original = Tuned(), [], fingerprint.fingerprint
    with Job(servers).wrap(adamw(net, everything=True), net) as optimizer:
        version = net.above.weight._version
        monkeypatch.setattr(fingerprint, "fingerprint", lambda tensor: sizes.append(tensor.nbytes) or original(tensor))
        train(net, optimizer, range(16))
    assert net.above.weight._version == version
    assert 2 <= sizes.count(net.above.weight.nbytes) <= 4


def test_all_ranks_and_restarts_get_rank_0s_frozen_weights(servers):
    """Every process seeds its frozen layers differently. All of them finish with rank 0's original values."""
    job, expected = Job(servers, 2), Tuned()

    def run(rank, seed, steps):
        net = Tuned(seed)
        with job.wrap(adamw(net), net, rank) as optimizer:
            train(net, optimizer, range(optimizer.model.step, steps.stop), [rank])
        return net

    job.run(lambda rank: run(rank, rank, range(2)))
    train(expected, adamw(expected), range(4), [0, 1])
    for net in job.run(lambda rank: run(rank, 2 + rank, range(2, 4))):
        assert_close(net, expected)


@pytest.mark.parametrize("changing_ranks", [(0,), (0, 1), (1,)])
@pytest.mark.cuda
def test_manual_changes_to_a_frozen_layer_follow_rank_0_and_are_durable(servers, large, changing_ranks):
    """Some ranks rescale a frozen layer, as for a teacher network. All ranks and a restart get rank 0's values."""
    job = Job(servers, 2)

    def loop(net, optimizer, ranks, changes_it):
        for step in range(14):
            if changes_it and step in (1, 2, 13):
                net.above.weight.data.mul_(0.9)
            optimizer.zero_grad()
            for rank in ranks:
                x = torch.full((32,), 1.0 + rank + step, device=DEVICE)
                (net.adapter(x).square().mean() / len(ranks)).backward()
            optimizer.step()

    def run(rank):
        net = Tuned()
        with job.wrap(adamw(net), net, rank) as optimizer:
            loop(net, optimizer, [rank], rank in changing_ranks)
        return net

    expected, restarted = Tuned(), Tuned(5)
    loop(expected, adamw(expected), [0, 1], 0 in changing_ranks)
    nets = job.run(run)
    job.wrap(adamw(restarted), restarted).close()
    for net in (*nets, restarted):
        assert_close(net, expected)


@pytest.mark.cuda
def test_a_change_that_the_sample_misses_is_found_and_reported(servers, large, caplog):
    """One frozen value is changed through `.data`. Within ten steps, the change is stored and a warning is logged."""
    net = Tuned()
    with Job(servers).wrap(adamw(net), net) as optimizer, caplog.at_level(logging.WARNING, "paramserver"):
        train(net, optimizer, range(1))
        net.above.weight.data[0, 1] = 7
        train(net, optimizer, range(1, 11))
        assert optimizer.model.pull()["above.weight"][0, 1] == net.above.weight[0, 1] == 7
    assert "'above.weight' was changed through .data" in caplog.text


def test_a_parameter_may_be_unfrozen_later_on_one_rank_and_across_a_restart(servers):
    """Only rank 1 unfreezes a layer at step 2, and the job restarts at step 4. Both ranks match PyTorch."""
    job, expected = Job(servers, 2), Tuned()

    def run(rank, steps):
        net = Tuned()
        net.above.requires_grad_(rank == 1 and steps[0] > 2)
        with job.wrap(adamw(net, everything=True), net, rank) as optimizer:
            for step in range(optimizer.model.step, steps.stop):
                net.above.requires_grad_(rank == 1 and step >= 2)
                train(net, optimizer, [step], [rank])
        return net

    stock = adamw(expected, everything=True)
    for step in range(6):
        stock.zero_grad()
        for rank in (0, 1):
            expected.above.requires_grad_(rank == 1 and step >= 2)
            (loss_of(expected, step, rank) / 2).backward()
        stock.step()
    job.run(lambda rank: run(rank, range(4)))
    for net in job.run(lambda rank: run(rank, range(4, 6))):
        assert_close(net, expected)


def test_a_model_in_the_released_order_resumes_and_skips_its_frozen_blocks(servers, traffic, monkeypatch):
    """A model with an earlier release's tensor order keeps that order, and its steps receive only the trained block."""
    job, net, expected, specs = Job(servers), Tuned(), Tuned(), ModuleWeights.specs
    order = [name for name, _ in net.named_parameters()][::-1]
    with monkeypatch.context() as released:
        released.setattr(
            ModuleWeights, "specs", lambda self: sorted(specs(self), key=lambda spec: order.index(spec.name))
        )
        with job.wrap(adamw(net, everything=True), net) as optimizer:
            train(net, optimizer, range(2))
    net = Tuned(1)
    with job.wrap(adamw(net, everything=True), net, store_frozen=False) as optimizer:
        assert [tensor.name for tensor in optimizer.model.spec.tensors] == order
        traffic.clear()
        train(net, optimizer, range(optimizer.model.step, 4))
    assert traffic["received"] + traffic["pulled"] == 2 * TRAINED
    train(expected, adamw(expected, everything=True), range(4))
    assert_close(net, expected)


def test_servers_that_report_no_checksum_give_the_same_result(servers, monkeypatch):
    """Responses without a payload carry a zero checksum. The scenario that unfreezes a parameter across a restart
    still passes.
    """
    store = Arrivals.store

    def without_checksum(self, block, arrived, reply):
        return store(self, block, arrived if len(arrived.payload) else replace(arrived, crc=0), reply)

    monkeypatch.setattr(Arrivals, "store", without_checksum)
    test_a_parameter_may_be_unfrozen_later_on_one_rank_and_across_a_restart(servers)


@pytest.mark.parametrize("store", [True, False])
def test_checkpoints_and_subscribers_have_the_stored_tensors(servers, tmp_path, store):
    """Checkpoints and subscribers include the frozen layers only with `store_frozen=True`. Both forms restore the
    model.
    """
    job, net, fresh = Job(servers), Tuned(), Tuned(1 if store else 0)
    with job.wrap(adamw(net), net, store_frozen=store) as optimizer:
        train(net, optimizer, range(2))
        optimizer.model.save(tmp_path / "weights.safetensors", weights_only=True)
        optimizer.model.save(tmp_path / "all.safetensors")
    saved = load_file(tmp_path / "weights.safetensors")
    assert saved.keys() == (net.state_dict().keys() if store else {"adapter.weight"})
    fresh.load_state_dict(saved, strict=store)
    assert_equal(fresh, net)
    job.name += "-copy"
    with paramserver.connect(servers) as client:
        client.load(tmp_path / "all.safetensors", name=job.name)
        torch.testing.assert_close(paramserver.Subscriber(client, job.name).pull().torch(), saved, rtol=0, atol=0)
    restarted = Tuned()
    job.wrap(adamw(restarted), restarted).close()
    assert_equal(restarted, net)


def test_a_worker_whose_unstored_parameters_differ_is_rejected(servers):
    """With `store_frozen=False`, rank 1 joins with a slightly different frozen weight, then with a missing frozen
    bias. Both attempts raise.
    """
    job, net, other, fewer = Job(servers, 2), Tuned(), Tuned(), Tuned()
    other.above.weight.data[3, 3] += 1e-6
    fewer.below.bias = None
    with job.wrap(adamw(net), net, store_frozen=False):
        with pytest.raises(FailedPrecondition, match=r"frozen parameter 'above\.weight' differs"):
            job.wrap(adamw(other), other, 1, store_frozen=False)
        with pytest.raises(FailedPrecondition, match=r"created with 3 frozen parameters .* has 2"):
            job.wrap(adamw(fewer), fewer, 1, store_frozen=False)


@pytest.mark.parametrize("what", ["changed", "unfrozen"])
@pytest.mark.cuda
def test_an_unstored_parameter_must_stay_frozen(servers, large, what):
    """With `store_frozen=False`, a frozen weight is modified or unfrozen after two steps. The third step raises and
    is not applied.
    """
    net = Tuned()
    with Job(servers).wrap(adamw(net, everything=True), net, store_frozen=False) as optimizer:
        train(net, optimizer, range(2))
        net.above.weight.data.mul_(0.9) if what == "changed" else net.above.requires_grad_()
        with pytest.raises(FailedPrecondition, match=rf"'above\.weight' was {what}, but the model does not store it"):
            train(net, optimizer, [2])
        assert optimizer.model.step == 2


def test_model_without_any_stored_parameter_is_rejected(servers):
    net = Tuned().requires_grad_(False)
    with pytest.raises(InvalidArgument, match="would store no parameter"):
        Job(servers).wrap(adamw(net), net, store_frozen=False)


def test_two_optimizers_with_alternately_frozen_layers_match_pytorch(servers, large):
    """AdamW and SGD take turns on one network, and only the active optimizer's layer is unfrozen. Four rounds match
    plain PyTorch.
    """

    def loop(net, first, second):
        for step in range(4):
            for optimizer, layer in ((first, net.adapter), (second, net.above)):
                net.requires_grad_(False)
                layer.requires_grad_()
                train(net, optimizer, [step])

    net, expected = Tuned(), Tuned()
    loop(expected, adamw(expected), torch.optim.SGD(expected.above.parameters(), lr=0.5))
    sgd = torch.optim.SGD(net.above.parameters(), lr=0.5)
    with Job(servers).wrap(adamw(net), net) as first, Job(servers).wrap(sgd, net) as second:
        loop(net, first, second)
    assert_close(net, expected)


# --- half precision


def half(dtype, mixed=False):
    net = Tuned(norm=True).requires_grad_()
    net.below.bias = None
    for layer in (net.below, net.above) if mixed else (net.below, net.adapter, net.above):
        layer.to(dtype)
    return net


def run_half(job, original, traffic, *, steps=range(3), scaled=False, **options):
    """Two micro-batches per step. Returns the modules, the servers' weights and the traffic."""

    def run(rank):
        net = copy.deepcopy(original)
        scaler = torch.amp.GradScaler(DEVICE, init_scale=64, enabled=scaled)
        with job.wrap(adamw(net, everything=True), net, rank, **options) as optimizer:
            optimizer.model.gather(None, step=steps[0], key="opened")
            traffic.clear()
            optimizer.model.gather(None, step=steps[0], key="cleared")
            assert optimizer.model.step == steps[0]
            for step in steps:
                optimizer.zero_grad()
                with optimizer.no_sync():
                    scaler.scale(loss_of(net, step, rank)).backward()
                scaler.scale(loss_of(net, step, rank + 2)).backward()
                scaler.step(optimizer)
                scaler.update()
        return net

    nets, counts = job.run(run), +traffic
    with paramserver.connect(job.servers) as client:
        return nets, client.model(job.name).pull().digest(), counts


BUFFERS, HALF = 4 * 65, 2 * 9 * 1024


@pytest.mark.parametrize(
    ("dtype", "options"),
    [
        (torch.bfloat16, {}),
        (torch.float16, {}),
        (torch.bfloat16, {"max_grad_norm": 0.1}),
        (torch.bfloat16, {"scaled": True}),
        (torch.float16, {"overlap": False}),
    ],
)
@pytest.mark.cuda
@pytest.mark.rotating(1)
def test_half_precision_halves_the_traffic_with_bit_identical_results(servers, traffic, dtype, options):
    """Two ranks train a half-precision network with 16-bit and with float32 transfers. The weights are identical,
    and the 16-bit run receives half the parameter bytes.
    """
    nets, stored, counts = run_half(Job(servers, 2), half(dtype), traffic, **options)
    expected, expected_stored, full = run_half(Job(servers, 2), half(dtype), traffic, **options, **FP32)
    assert stored == expected_stored
    assert_equal(nets[1], expected[1])
    assert counts["received"] == 6 * (HALF + BUFFERS)
    assert full["received"] == 6 * (2 * HALF + BUFFERS)
    assert (counts["sent"], counts["pulled"]) == (6 * (HALF + BUFFERS), 0)


@pytest.mark.cuda
def test_mixed_dtypes_are_each_transferred_at_their_own_width(servers, traffic, monkeypatch):
    """A network mixes bfloat16 and float32 parameters. The byte counts reflect each dtype, and the weights equal
    those of a run with float32 transfers.
    """
    monkeypatch.setattr(transfer, "MIXED_BYTES_MIN", 4096)
    nets, stored, counts = run_half(Job(servers), half(torch.bfloat16, mixed=True), traffic)
    expected, expected_stored, _ = run_half(Job(servers), half(torch.bfloat16, mixed=True), traffic, **FP32)
    assert stored == expected_stored
    assert_equal(nets[0], expected[0])
    size = 2 * 8 * 1024 + BUFFERS
    assert counts == {"sent": 3 * (size + TRAINED), "received": 3 * size, "pulled": 3 * TRAINED}


def test_run_started_with_float32_transfers_resumes_bit_identically(servers, traffic):
    job = Job(servers)
    run_half(job, half(torch.bfloat16), traffic, steps=range(2), **FP32)
    _, stored, _ = run_half(job, half(torch.bfloat16), traffic, steps=range(2, 4))
    assert stored == run_half(Job(servers), half(torch.bfloat16), traffic, steps=range(4), **FP32)[1]


def test_gradients_that_are_clipped_in_float32_are_sent_in_float32(servers, traffic):
    _, stored, counts = run_half(Job(servers), half(torch.bfloat16), traffic, clip_norm=0.01)
    assert stored == run_half(Job(servers), half(torch.bfloat16), traffic, clip_norm=0.01, **FP32)[1]
    assert (counts["sent"], counts["received"]) == (3 * (2 * HALF + BUFFERS), 3 * (HALF + BUFFERS))


@pytest.mark.parametrize("change", ["grad_dtype", "converted", "loaded"])
@pytest.mark.cuda
def test_dtype_or_weight_changes_after_wrapping_lose_no_precision(servers, change):
    """A bfloat16 module's gradient dtype, dtype or weights change. The result equals a run with float32 transfers."""

    def run(**options):
        net = half(torch.bfloat16)
        with Job(servers).wrap(adamw(net, everything=True), net, **options) as optimizer:
            if change == "grad_dtype":
                net.above.weight.grad_dtype = torch.float32
            elif change == "converted":
                net.float()
            else:
                net.above.weight.data.mul_(0.5)
            train(net, optimizer, range(3), [0, 1])
            return net, optimizer.model.pull().digest()

    (net, stored), (expected, expected_stored) = run(), run(**FP32)
    assert stored == expected_stored
    assert_equal(net, expected)

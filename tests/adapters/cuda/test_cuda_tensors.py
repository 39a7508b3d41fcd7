"""Tests for CUDA tensors: fingerprints, modules that move between devices, and calls that accept device tensors."""

import json

import lightning as L
import pytest
import torch
from torch import nn

import paramserver
from paramserver.cli import main
from paramserver.errors import FailedPrecondition
from paramserver.lab import gpu_check
from paramserver.lightning import ParamServerStrategy
from paramserver.worker.adapters.pytorch.common import fingerprint, staging
from paramserver.worker.adapters.pytorch.common.fingerprint import differing, fingerprints
from paramserver.worker.adapters.pytorch.run.state import capture
from paramserver.worker.device.arrays import bytes_of
from tests.adapters.cuda.stream_recorder import Recorder
from tests.adapters.devices import DEVICE
from tests.adapters.torch.ranks import Job, Net, assert_close, assert_equal, loss_of, step_once


def samples():
    values = torch.randn(5000, generator=torch.Generator().manual_seed(0)).to(DEVICE)
    return {
        "empty": values[:0],
        "rows": values.clone(),
        "odd offset": values.bfloat16()[1:4],
        "transposed": values.clone().view(50, 100).T,
        "flags": values[:7] > 0,
        "scalar": values[0].clone(),
    }


@pytest.mark.parametrize("piece", [1024, 4096, fingerprint.PIECE_WORDS])
def test_fingerprints_name_exactly_the_changed_tensor(monkeypatch, piece):
    """Changed, negated, reordered or truncated values are detected in the right tensor, for any chunk size."""
    known = fingerprints(samples())
    monkeypatch.setattr(fingerprint, "PIECE_WORDS", piece)
    assert differing(known, samples()) == []
    for name, tensor in list(samples().items())[1:]:
        tensor[(-1,) * tensor.dim()] = not tensor[(-1,) * tensor.dim()]
        assert differing(known, samples() | {name: tensor}) == [name]
    values = samples()["rows"]
    swapped = torch.cat([values[:2].flip(0), values[2:]])
    for changed in (-values, torch.cat([-values[:2], values[2:]]), swapped, values.roll(1024), values[:1024]):
        assert differing(known, samples() | {"rows": changed}) == ["rows"]


def test_a_fingerprint_needs_little_memory(monkeypatch):
    """Fingerprinting a 1 MiB tensor in chunks of 4,096 words creates no temporary larger than one int64 chunk."""
    monkeypatch.setattr(fingerprint, "PIECE_WORDS", 4096)
    large = torch.ones(1 << 18, device=DEVICE)
    with Recorder().recording(monkeypatch) as recorder:
        fingerprints({"large": large})
    assert recorder.counts["largest result"] == 8 * 4096
    assert all(types == {torch.int64} for name, types in recorder.operators if name == "sum"), "sum converts its input"


@pytest.mark.parametrize(("first", "then"), [("cpu", DEVICE), ("cuda:0", DEVICE), (DEVICE, "cpu")])
def test_a_module_that_is_moved_after_the_constructor_resumes(servers, first, then):
    """The module moves after the optimizer is wrapped. It resumes bit-identically, and a real change still raises."""

    def run(job, until, change=False):
        net = Net(norm=True).to(first)
        net.branch.requires_grad_(False)
        with job.wrap(torch.optim.AdamW(net.parameters(), 0.01), net, store_frozen=False) as optimizer:
            net.to(then).first.bias.data.add_(change)
            optimizer.track()
            for step in optimizer.model.steps(until):
                optimizer.zero_grad()
                net(torch.arange(160.0, device=then).add(step).sin().view(4, 40)).square().mean().backward()
                optimizer.step()
        return net

    run(job := Job(servers), 2)
    assert_equal(run(job, 4), run(Job(servers), 4))
    with pytest.raises(FailedPrecondition, match=r"'first\.bias' was changed outside"):
        run(job, 5, change=True)


def test_diloco_does_not_mistake_a_move_for_a_change(servers, caplog):
    """A module moves to the GPU after DiLoCo is created. The step counts, and no change is reported."""
    net = Net().cpu()
    net.branch.requires_grad_(False)
    inner = torch.optim.SGD(net.parameters(), 0.1)
    with paramserver.torch.DiLoCo(net, inner, name="moved", servers=servers, sync_every=1, timeout=60) as diloco:
        step_once(net.to(DEVICE), inner, 0)
        assert diloco.global_step == 1
    assert "was changed" not in caplog.text


@pytest.mark.parametrize("local_update", [False, True])
def test_model_split_across_devices_matches_plain_sgd(servers, local_update):
    """Layers on the CPU and on GPUs train correctly, even inside a `torch.device` context."""

    def build():
        net = Net()
        for layer, device in ((net.norm, "cpu"), (net.branch, "cuda:0")):
            layer.to(device).register_forward_pre_hook(lambda _, given, device=device: given[0].to(device))
            layer.register_forward_hook(lambda _, __, result: result.to(DEVICE))
        return net, torch.optim.SGD(net.parameters(), 0.1)

    (net, stock), (reference, plain) = build(), build()
    with torch.device(DEVICE):
        optimizer = Job(servers).wrap(stock, net, local_update=local_update)
    with optimizer:
        for step in range(3):
            optimizer.zero_grad()
            loss = loss_of(net, step)
            with torch.device(DEVICE):
                loss.backward()
                optimizer.step()
            step_once(reference, plain, step)
    assert_close(net, reference)


def test_training_without_cuda_streams_matches_plain_sgd(servers, monkeypatch):
    """The device reports no current stream. Three steps still give the weights of plain SGD."""
    monkeypatch.setattr(staging, "current_stream", lambda device: None)
    net, reference = Net(norm=True), Net(norm=True)
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
        for step in range(3):
            step_once(net, optimizer, step)
            step_once(reference, torch.optim.SGD(reference.parameters(), 0.1), step)
    assert_close(net, reference)


def test_the_plain_client_reads_tensors_of_a_device_without_cupy(servers):
    ones = {"w": torch.ones(3, device=DEVICE)}
    with paramserver.connect(servers) as client:
        model = client.model("plain", {"w": (3,)}, optimizer=paramserver.sgd(0.25), initial=ones, rank=0)
        assert model.push_pull({"w": ones["w"].bfloat16()}).result()["w"].tolist() == [0.75] * 3


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")
def test_lightning_broadcasts_keep_tensors_on_the_device(servers, caplog):
    """A nested mix of device and CPU tensors keeps its values and devices in `strategy.broadcast`."""

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(2, 1)

        def training_step(self, batch):
            self.sent = {"outputs": [self.layer(batch), 3], "count": torch.tensor(2), "mean": (batch.mean(),)}
            self.received = self.trainer.strategy.broadcast(self.sent)
            return self.layer(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    module, strategy = Module(), ParamServerStrategy(name="broadcast", servers=servers)
    place = {"accelerator": "cuda", "devices": [torch.device(DEVICE).index]}
    batches = torch.utils.data.DataLoader(torch.ones(2, 2), batch_size=2)
    L.Trainer(strategy=strategy, max_steps=1, barebones=True, **place).fit(module, batches)
    torch.testing.assert_close(module.received, module.sent, rtol=0, atol=0)
    assert "repeats a call" not in caplog.text


@pytest.mark.parametrize("broken", [False, True])
def test_check_gpu_detects_incomplete_copies(monkeypatch, capsys, broken):
    """`check-gpu` exits with 0 normally. If downloads return zeros, every case fails, and it exits with 1."""
    monkeypatch.setattr(gpu_check, "WIDTH", 64)
    monkeypatch.setattr(staging, "BUCKET_BYTES", 40_000)
    if broken:  # The host reads a bucket before its copy has arrived.
        monkeypatch.setattr(staging._Download, "wait", lambda self: [tensor.zero_() for tensor in self.values.values()])
        monkeypatch.setattr(capture, "bytes_of", lambda one: bytes_of(one * 0 if one.is_cuda else one))
    assert main(["check-gpu", "--device", DEVICE, "--json"]) == broken
    *problems, of_run = json.loads(capsys.readouterr().out)["cases"].values()
    assert of_run == ("parameter '0.weight' differs after a restart" if broken else "")
    assert ["differs from the result of SGD" in problem for problem in problems] == [broken] * len(gpu_check.CASES)


def test_check_gpu_rejects_a_missing_or_cpu_device(capsys):
    assert main(["check-gpu", "--device", "cuda:99"]) == 1
    assert "there is no device cuda:99" in capsys.readouterr().err
    assert main(["check-gpu", "--device", "cpu"]) == 2

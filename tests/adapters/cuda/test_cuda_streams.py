"""A step copies buckets on a stream of its own, orders them with events, and rarely makes the host wait."""

import copy
import threading
from collections import Counter

import pytest
import torch
from torch import nn

from paramserver.errors import NonFinite
from paramserver.torch import Embedding
from paramserver.worker.adapters.pytorch.common import staging
from paramserver.worker.adapters.pytorch.optimizer.weights import changes
from tests.adapters.cuda.stream_recorder import Recorder
from tests.adapters.devices import DEVICE
from tests.adapters.torch.ranks import Job, assert_close, servers_step

WIDTH = 32
LAYER_BYTES = 4 * WIDTH * (WIDTH + 1)


@pytest.fixture(autouse=True)
def buckets_of_two_layers(monkeypatch):
    monkeypatch.setattr(staging, "BUCKET_BYTES", 2 * LAYER_BYTES)


def layers(count, kind=nn.Linear):
    torch.manual_seed(0)
    return nn.Sequential(*(kind(WIDTH, WIDTH) for _ in range(count))).to(DEVICE)


def normalized(inputs, outputs):
    return nn.Sequential(nn.Linear(inputs, outputs), nn.BatchNorm1d(outputs))


def loss_of(net, step):
    return net(torch.arange(4.0 * WIDTH, device=DEVICE).add(step).sin().view(4, WIDTH)).square().mean()


def record(servers, monkeypatch, net, recorder=None, scaled=False, **options):
    """Records three steps. Returns the recorder, and its counts for backward() and step() of the last one."""
    recorder, reference = recorder or Recorder(), copy.deepcopy(net)
    scaler = torch.amp.GradScaler(DEVICE, enabled=scaled)
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net, **options) as optimizer:
        optimizer.track(scaler=scaler)
        with recorder.recording(monkeypatch):
            for step in optimizer.model.steps(3):
                optimizer.zero_grad()
                loss = scaler.scale(loss_of(net, step))
                counts = [recorder.counts.copy()]
                loss.backward()
                counts.append(recorder.counts.copy())
                scaler.step(optimizer)
                scaler.update()
                counts.append(recorder.counts.copy())
    for step in range(3):
        reference.zero_grad()
        loss_of(reference, step).backward()
        torch.optim.SGD(reference.parameters(), 0.1).step()
    assert_close(net, reference)
    return recorder, counts[1] - counts[0], counts[2] - counts[1]


@pytest.mark.parametrize("options", [{}, {"overlap": False}, {"local_update": True}, {"scaled": True}], ids=str)
def test_steps_have_no_races_and_a_constant_number_of_host_waits(servers, monkeypatch, options):
    """With two or seven layers, backward() never blocks the host, and step() blocks it equally often."""
    waits = []
    for count in (2, 7):
        recorder, backward, step = record(servers, monkeypatch, layers(count, normalized), **options)
        assert recorder.faults == []
        assert backward["waits"] == 0
        waits.append(step["waits"])
    assert waits[0] == waits[1] <= 8


@pytest.mark.parametrize("local_update", [False, True])
def test_each_bucket_is_one_page_locked_copy_on_the_copy_stream(servers, monkeypatch, local_update):
    """Ten layers form five buckets. Each gradient and weight bucket is copied once, on a non-default stream."""
    recorder, backward, step = record(servers, monkeypatch, layers(10), local_update=local_update)
    means = 5 * local_update
    assert (backward["copies to cpu"], backward["bytes to cpu"]) == (5, 10 * LAYER_BYTES)
    assert (backward["copies to cuda"], step["copies to cuda"], step["bytes to cuda"]) == (means, 5, 10 * LAYER_BYTES)
    assert step["waits"] == step["copies to cpu"] == 2, "one comparison each for the gradients and the weights"
    assert len(recorder.copy_streams) == 1
    assert torch.cuda.default_stream(DEVICE) not in recorder.copy_streams


def test_an_optimizer_on_the_workers_does_not_wait_per_tensor(servers, monkeypatch):
    few, many = (record(servers, monkeypatch, layers(count), update_on="workers")[0] for count in (2, 9))
    assert few.faults == many.faults == []
    assert few.counts["waits"] == many.counts["waits"]


def test_frozen_layers_are_not_copied(servers, monkeypatch):
    """Only the last two layers are trainable. Adding frozen layers does not add uploads or host waits."""
    monkeypatch.setattr(changes, "FULL_CHECK_BYTES", LAYER_BYTES)
    waits = []
    for count in (6, 12):
        net = layers(count).requires_grad_(False)
        net[-2:].requires_grad_()
        recorder, backward, step = record(servers, monkeypatch, net)
        assert (recorder.faults, backward["waits"]) == ([], 0)
        assert step["bytes to cuda"] < 4 * LAYER_BYTES, "only blocks with trained layers may be copied"
        waits.append(step["waits"])
    assert waits[0] == waits[1]


def test_training_on_a_user_stream_has_no_races(servers, monkeypatch):
    with torch.cuda.stream(torch.cuda.Stream(DEVICE)), torch.autograd.set_multithreading_enabled(False):
        assert record(servers, monkeypatch, layers(5, normalized))[0].faults == []


@pytest.mark.parametrize(
    ("call", "fault"), [("_wait", "on a stream"), ("_synchronize", "on the host"), ("_record_stream", "record_stream")]
)
def test_recorder_detects_a_missing_synchronization_call(servers, monkeypatch, call, fault):
    setattr(recorder := Recorder(), call, lambda *_: None)
    record(servers, monkeypatch, layers(4), recorder)
    assert any(fault in message for message in recorder.faults)


def test_the_gradients_of_tables_do_not_make_backward_wait(servers, monkeypatch):
    """Six embedding lookups block the host once each. backward() adds no wait, and step() adds two."""
    net, keys = nn.ModuleList(Embedding(9, 4) for _ in range(3)).to(DEVICE), torch.arange(9, device=DEVICE)
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
        with Recorder().recording(monkeypatch) as recorder:
            loss = sum(table(keys[:5]).sum() + table(keys[3:]).sum() for table in net)
            waits = [recorder.counts["waits"]]
            loss.backward()
            waits.append(recorder.counts["waits"])
            optimizer.step()
    assert (waits, recorder.counts["waits"], recorder.faults) == ([6, 6], 8, [])


def test_the_scale_is_inverted_without_float64_on_the_device(servers, monkeypatch):
    """A step with a scaled loss matches plain SGD and runs no float64 operator, which MPS would reject.

    CUDA's GradScaler uses float64 itself, so the test sets `grad_scale` and `found_inf` directly.
    """
    net, reference = layers(1), layers(1)
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
        optimizer.grad_scale, optimizer.found_inf = torch.tensor([4.0, 0.0], device=DEVICE)
        with Recorder().recording(monkeypatch) as recorder:
            (4 * loss_of(net, 0)).backward()
            optimizer.step()
    assert not [name for name, types in recorder.operators if torch.float64 in types]
    loss_of(reference, 0).backward()
    torch.optim.SGD(reference.parameters(), 0.1).step()
    assert_close(net, reference)


@pytest.mark.parametrize("withdrawn", [False, True])
def test_backward_returns_before_the_gradient_copies_complete(servers, monkeypatch, withdrawn):
    """The copy events are blocked until backward() has returned. The weights still match plain SGD."""
    net, reference, arrived, synchronize = layers(6), layers(6), threading.Event(), torch.cuda.Event.synchronize
    monkeypatch.setattr(torch.cuda.Event, "synchronize", lambda event: arrived.wait(60) and synchronize(event))
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
        for step in range(3):
            arrived.clear()
            for module in (net, reference):
                module.zero_grad()
                for _ in range(1 + (withdrawn and step == 2)):
                    loss_of(module, step).backward()
            if step:
                assert len(optimizer._participant.gradients.open.missing) == 12
            arrived.set()
            optimizer.step()
            torch.optim.SGD(reference.parameters(), 0.1).step()
    assert_close(net, reference)


def test_step_rejects_a_non_finite_gradient_that_was_copied_early(servers):
    """One gradient is infinite. step() raises without changing the servers, and a retry matches plain SGD."""
    net, reference = layers(6), layers(6)
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net) as ours:
        for module, optimizer in ((net, ours), (reference, torch.optim.SGD(reference.parameters(), 0.1))):
            for step in range(4):
                if (optimizer, step) == (ours, 2):
                    (loss_of(net, step) + net[3].bias.sum() * torch.inf).backward()
                    with pytest.raises(NonFinite, match=r"3\.bias"):
                        ours.step()
                    assert servers_step(ours) == 2
                    ours.zero_grad()
                loss_of(module, step).backward()
                optimizer.step()
                optimizer.zero_grad()
    assert_close(net, reference)


def test_ctrl_c_between_two_buckets_leaves_the_parameters_of_one_step(servers, monkeypatch):
    """Ctrl-C interrupts the second bucket's upload. All parameters still receive the new weights."""
    net, reference, calls, send = layers(6), layers(6), Counter(), staging.Upload._send

    def interrupted(bucket):
        calls["send"] += 1
        if calls["send"] == 2:
            raise KeyboardInterrupt
        send(bucket)

    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
        monkeypatch.setattr(staging.Upload, "_send", staticmethod(interrupted))
        for module in (net, reference):
            loss_of(module, 0).backward()
        with pytest.raises(KeyboardInterrupt):
            optimizer.step()
    torch.optim.SGD(reference.parameters(), 0.1).step()
    assert_close(net, reference)

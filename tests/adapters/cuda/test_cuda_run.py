"""`Run` copies a share from the GPU into page-locked memory, without waiting for each tensor."""

import torch

from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup
from paramserver.worker.adapters.pytorch.run.capture import Copier
from paramserver.worker.adapters.pytorch.run.modules import ModuleState
from tests.adapters.cuda.stream_recorder import Recorder
from tests.adapters.devices import DEVICE


def waits_for_a_copy(layers, monkeypatch):
    net = torch.nn.Sequential(*(torch.nn.Linear(32, 32) for _ in range(layers))).to(DEVICE)
    copier = Copier(TorchGroup(None), {"net": ModuleState(net)})
    with Recorder().recording(monkeypatch) as recorder:
        share = copier.capture(1)
    assert share.data.ctypes.data in recorder._pinned
    assert (len(share.events), recorder.faults) == (1, [])
    return recorder.counts["waits"]


def test_the_number_of_waits_does_not_grow_with_the_number_of_tensors(monkeypatch):
    assert waits_for_a_copy(20, monkeypatch) <= waits_for_a_copy(2, monkeypatch)

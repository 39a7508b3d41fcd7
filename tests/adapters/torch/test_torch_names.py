"""Which tensors a model stores, and under which names."""

import pytest
import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from paramserver.worker.adapters.pytorch.optimizer.weights import module_weights
from tests.adapters.torch.ranks import Job, Net, assert_close, step_once


def stored_names(job, frozen=False):
    net = Net()
    net.branch = checkpoint_wrapper(net.branch).requires_grad_(not frozen)
    with job.wrap(torch.optim.SGD(net.parameters(), 0.1), net, store_frozen=False) as optimizer:
        step_once(net, optimizer, optimizer.model.step)
        return {tensor.name for tensor in optimizer.model.spec.tensors}


def test_activation_checkpointing_does_not_change_the_names(servers):
    assert stored_names(Job(servers)) == dict(Net().named_parameters()).keys()


@pytest.mark.parametrize("frozen", [False, True])
def test_an_existing_model_keeps_its_names(servers, monkeypatch, frozen):
    """A model from a release that stored the checkpoint wrapper's prefix resumes with the same tensor names."""
    job = Job(servers)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(module_weights, "WRAPPERS", frozenset())
        names = stored_names(job, frozen)
    assert frozen or "branch._checkpoint_wrapped_module.bias" in names
    assert stored_names(job, frozen) == names


@pytest.mark.parametrize("store", [False, True])
@pytest.mark.parametrize("place", ["servers", "workers"])
def test_the_optimizer_may_contain_a_quantized_parameter(servers, place, store):
    """AdamW is given a frozen uint8 parameter along with the trainable ones. One step matches plain PyTorch."""
    net, expected = Net(), Net()
    for module in (net, expected):
        module.base = torch.nn.Parameter(torch.arange(8, dtype=torch.uint8), requires_grad=False)
    with Job(servers).wrap(torch.optim.AdamW(net.parameters()), net, update_on=place, store_frozen=store) as optimizer:
        step_once(net, optimizer, 0)
    step_once(expected, torch.optim.AdamW(expected.parameters()), 0)
    assert_close(net, expected)

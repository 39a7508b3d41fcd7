"""The device behaves as the other tests assume, whether it is real or simulated."""

import copy
import threading

import pytest
import torch
from torch import nn

from tests.adapters.devices import COUNT, DEVICE


def test_a_step_matches_the_cpu_and_its_hooks_run_on_another_thread():
    """One SGD step on the device matches the CPU, and the gradient hook runs once on autograd's thread."""
    here = nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, 1))
    there, threads = copy.deepcopy(here).to(DEVICE), []
    batch = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
    there[0].weight.register_post_accumulate_grad_hook(lambda _: threads.append(threading.current_thread()))
    for net, inputs in ((here, batch), (there, batch.to(DEVICE))):
        net(inputs).square().mean().backward()
        torch.optim.SGD(net.parameters(), lr=0.1).step()
    assert {str(tensor.device) for tensor in there.state_dict().values()} == {DEVICE}
    torch.testing.assert_close(there.cpu().state_dict(), here.state_dict())
    assert len(threads) == 1
    assert threads != [threading.current_thread()]


def test_device_memory_is_not_host_memory():
    with pytest.raises(TypeError, match="to numpy"):
        torch.ones(2, device=DEVICE).numpy()
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(2) + torch.ones(2, device=DEVICE)


def test_each_device_has_its_own_generator():
    """Drawing a random number on one device changes only that device's generator state."""
    before = torch.get_rng_state(), *torch.cuda.get_rng_state_all()
    torch.rand(1, device=DEVICE)
    after = torch.get_rng_state(), *torch.cuda.get_rng_state_all()
    names = ["cpu", *(f"cuda:{index}" for index in range(COUNT))]
    assert [name for name, *pair in zip(names, before, after, strict=True) if not torch.equal(*pair)] == [DEVICE]

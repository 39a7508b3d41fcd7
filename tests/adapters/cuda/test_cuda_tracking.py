"""`track()` restores tensors to their device, and the generator of every device."""

import pytest
import torch

from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.resume.random_state import random_state, set_random_state
from tests.adapters import devices
from tests.adapters.torch.ranks import Job

pytestmark = pytest.mark.cuda


class Progress(dict):
    state_dict, load_state_dict = dict.copy, dict.update


def trained(job, steps, device):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Dropout(), torch.nn.Linear(16, 2)).to(device)
    progress = Progress(losses=torch.zeros(2, device=device), count=torch.zeros(1))
    with job.wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
        optimizer.track(progress=progress)
        for _ in optimizer.model.steps(steps):
            optimizer.zero_grad()
            losses = net(torch.randn(8, 4).to(device)).square().mean(0)
            losses.sum().backward()
            optimizer.step()
            progress["losses"] += losses.detach()
    assert [str(tensor.device) for tensor in progress.values()] == [device, "cpu"]
    return progress["losses"].tolist()


@pytest.mark.parametrize("device", [devices.DEVICE, devices.of_process(1)], ids=["same GPU", "another GPU"])
def test_a_module_that_is_not_on_the_current_device_resumes_exactly(servers, device):
    """A run with dropout stops after three steps. On the same or another GPU, it resumes with identical losses."""
    job = Job(servers)
    trained(job, 3, devices.DEVICE)
    assert trained(job, 6, device) == trained(Job(servers), 6, devices.DEVICE)


def test_the_generators_of_all_devices_are_restored():
    """A restored state repeats the draws of every GPU, even if the state also lists a GPU that no longer exists."""

    def draws():
        return [torch.rand(2, device=f"cuda:{index}").tolist() for index in range(devices.COUNT)]

    state = plain_data.copy(random_state())
    expected = draws()
    state["devices"]["cuda:99"] = state["cuda"]  # the previous machine had more devices
    set_random_state(state)
    assert draws() == expected

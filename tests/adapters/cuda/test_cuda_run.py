"""`Run` copies a share from the GPU into page-locked memory, without waiting for each tensor.

A restart needs no more device memory than training.
"""

import contextlib
import gc
import threading
import types

import pytest
import torch

from paramserver.cli.jobs.launcher.memory import WorkerMemory
from paramserver.torch import Run
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup
from paramserver.worker.adapters.pytorch.run.state.capture import Copier
from paramserver.worker.adapters.pytorch.run.state.modules import ModuleState
from paramserver.worker.adapters.pytorch.run.store import slots
from paramserver.worker.adapters.pytorch.run.store.slots import Buffer
from tests.adapters.cuda.stream_recorder import Recorder
from tests.adapters.devices import DEVICE


def waits_for_a_copy(layers, monkeypatch):
    net = torch.nn.Sequential(*(torch.nn.Linear(32, 32) for _ in range(layers))).to(DEVICE)
    with contextlib.closing(Buffer()) as buffer:
        memory = buffer.memory(1 << 20, torch.device(DEVICE))
        assert buffer.locked
        copier = Copier(
            TorchGroup(None), {"net": ModuleState("net", net, (), set())}, lambda size, _, gpu: buffer.memory(size, gpu)
        )
        with Recorder().recording(monkeypatch) as recorder:
            recorder._pinned.add(memory.data_ptr())
            share = copier.capture(1)
    assert (len(share.events), recorder.faults) == (1, [])
    return recorder.counts["waits"]


def test_the_number_of_waits_does_not_grow_with_the_number_of_tensors(monkeypatch):
    assert waits_for_a_copy(20, monkeypatch) <= waits_for_a_copy(2, monkeypatch)


@pytest.mark.parametrize("error", [0, 1])
def test_page_locked_memory_is_not_rounded_up(monkeypatch, error):
    """A share just above a power of two locks little more than its size. If CUDA cannot lock it, it stays pageable."""
    size, locked = (16 << 20) + 1, {}
    runtime = types.SimpleNamespace(cudaHostUnregister=locked.pop)
    runtime.cudaHostRegister = lambda address, count, _: error or locked.update({address: count}) or 0
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    with contextlib.closing(Buffer()) as buffer, Recorder().recording(monkeypatch) as recorder:
        assert len(buffer.memory(size, torch.device(DEVICE))) == size
        assert not recorder._pinned, "PyTorch's allocator would round the size up to a power of two"
        assert [size <= count <= 1.1 * size for count in locked.values()] == ([] if error else [True])
    assert not locked


def test_a_local_copy_waits_on_its_own_gpu_and_is_charged_for_the_transfer(tmp_path, monkeypatch):
    """On a fake clock, only the wait for the GPU takes time. The script selects no device."""
    clock, devices, synchronize = threading.local(), set(), torch.cuda.Event.synchronize

    def slow(event):
        clock.now = 7
        devices.add(f"cuda:{torch.cuda.current_device()}")
        synchronize(event)

    monkeypatch.setattr(torch.cuda.Event, "synchronize", slow)
    monkeypatch.setattr(slots, "time", types.SimpleNamespace(monotonic=lambda: getattr(clock, "now", 0)))
    with contextlib.closing(WorkerMemory(1)) as memory:
        monkeypatch.setenv("PARAMSERVER_MEMORY", memory.paths)
        with Run("job", storage=tmp_path, net=torch.nn.Linear(2, 2).to(DEVICE)) as run:
            next(step for step in run.steps(9) if step == 2)
            run._job.wait()
            run._job._local.wait()
            assert (devices, run._job._local.background_s) == ({DEVICE}, 7)


class WideMomentum(torch.optim.Optimizer):
    """Keeps float32 state for parameters of any type."""

    @torch.no_grad()
    def step(self):
        for one in self.param_groups[0]["params"]:
            for key in ("fast", "slow"):
                moment = self.state[one].setdefault(key, torch.zeros_like(one, dtype=torch.float32))
                one.sub_(moment.lerp_(one.grad.float(), 0.1))


def live_bytes():
    tensors = [one for one in gc.get_objects() if issubclass(type(one), torch.Tensor) and one.is_cuda]
    tensors += [one.grad for one in tensors if isinstance(one, torch.nn.Parameter) and one.grad is not None]
    storages = [one.untyped_storage() for one in tensors if type(one) in (torch.Tensor, torch.nn.Parameter)]
    return sum({one.data_ptr(): one.nbytes() for one in storages}.values())


def peak_in_an_epoch(servers, case):
    """Train one step of an epoch. Return the first step, and the most device memory after any step or load."""
    gc.collect()
    before, seen = live_bytes(), []
    dtype = torch.bfloat16 if case == "float32 state" else torch.float32
    nets = [torch.nn.Linear(256, 256, bias=False).to(DEVICE, dtype) for _ in range(3 if case == "averages" else 1)]
    net, averages = nets[0], torch.nn.ModuleList(nets[1:])
    optimizer = WideMomentum(net.parameters(), {}) if case == "float32 state" else torch.optim.AdamW(net.parameters())
    for one in (*nets, optimizer):
        one.register_load_state_dict_post_hook(lambda *_: seen.append(live_bytes()))
    loader = torch.utils.data.DataLoader(torch.ones(9, 256, dtype=dtype))
    with Run(
        case.replace(" ", "-"), servers=servers, net=net, averages=averages, optimizer=optimizer, loader=loader
    ) as run:
        first = run.step
        for _ in run.epochs(1):
            for count, batch in enumerate(loader):
                if count == 1:
                    return first, max(seen) - before
                net(batch.to(DEVICE)).sum().backward()
                optimizer.step()
                seen.append(live_bytes())
                optimizer.zero_grad()
                run.flush()
    return None


@pytest.mark.parametrize("case", ["adamw", "averages", "float32 state"])
def test_a_restart_needs_no_more_device_memory_than_training(servers, case):
    (_, training), (first, resuming) = (peak_in_an_epoch(servers, case) for _ in range(2))
    assert first == 1
    assert resuming <= 1.01 * training

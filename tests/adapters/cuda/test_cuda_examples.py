"""In the PyTorch examples and the GPU guide, each rank uses the GPU of its local rank."""

import os
import re
import runpy
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import paramserver.torch
from tests.adapters.devices import COUNT

ROOT = Path(__file__).parents[3]
LAST = COUNT - 1


class Reached(Exception):
    """Stops an example at the point where it has chosen its devices."""


@pytest.fixture(autouse=True)
def last_local_rank(monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", str(LAST))
    with torch.cuda.device(0):
        yield


def devices_of(example, monkeypatch, *arguments):
    monkeypatch.setattr(sys, "argv", [example, *arguments])
    with pytest.raises(Reached) as reached:
        runpy.run_path(str(next(ROOT.glob(f"examples/*/{example}"))), run_name="__main__")
    return reached.value.args[0]


def stop_at_the_optimizer(_optimizer, net, **_options):
    raise Reached({parameter.device.index for parameter in net.parameters() if parameter.is_cuda})


@pytest.mark.parametrize("example", ["finetune_ddp.py", "diloco_fsdp.py"])
def test_a_process_group_starts_on_the_gpu_of_the_rank(example, monkeypatch):
    def stop(*_arguments):
        raise Reached(torch.cuda.current_device())

    monkeypatch.setattr(dist, "init_process_group", stop)
    assert devices_of(example, monkeypatch) == LAST


def test_the_recommender_trains_on_the_gpu_of_the_rank(monkeypatch):
    monkeypatch.setattr(paramserver.torch, "DistributedOptimizer", stop_at_the_optimizer)
    assert devices_of("dlrm.py", monkeypatch, "--device", "cuda", "--rows", "10") == {LAST}


def test_the_guide_moves_the_module_to_the_gpu_of_the_rank(monkeypatch):
    monkeypatch.setattr(paramserver.torch, "DistributedOptimizer", stop_at_the_optimizer)
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guide/gpus.md").read_text(), re.DOTALL)
    (block,) = (one for one in blocks if "torch." in one)
    with pytest.raises(Reached) as reached:
        exec(block, {"os": os, "torch": torch, "paramserver": paramserver, "net": torch.nn.Linear(2, 2)})
    assert reached.value.args[0] == {LAST}


def test_keras_creates_its_variables_on_the_gpu_of_the_rank(monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    example = runpy.run_path(str(ROOT / "examples/elastic_training/keras_cnn.py"))
    example["select_device"]()
    assert example["keras"].Variable([1.0]).value.device == torch.device("cuda", LAST)

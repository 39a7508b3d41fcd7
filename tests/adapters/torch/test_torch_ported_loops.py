"""A loop in the style of nanoGPT and one in the style of timm give the results of DDP, although workers are killed.

This file is also the workers' script. `PORTED` selects the lines that docs/guide/from-ddp.md changes.
"""

from __future__ import annotations

import contextlib
import copy
import json
import math
import os
import signal
import sys
from collections import defaultdict
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import destroy_process_group, init_process_group
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import paramserver.torch
from paramserver.processes.child import Child
from tests.adapters.forked.python import python

PORTED = "PARAMSERVER_LAUNCH" in os.environ
KILLS = {"gpt loss 3": 1, "gpt validation 4": 0, "timm loss 1/1": 1, "timm accuracy 1": 0, "finished": 1}
"""The rank that is killed just before it logs this value."""


def log(key, value):
    killed = Path(f"killed {key.replace('/', '-')}")
    if PORTED and KILLS.get(key) == dist.get_rank() and not killed.exists():
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    with open(f"{'ported' if PORTED else 'ddp'}-{dist.get_rank()}.log", "a") as file:
        print(json.dumps([key, torch.as_tensor(value).tolist()]), file=file)


def mean(tensor):
    reduced = tensor.detach().clone()
    dist.all_reduce(reduced, op=dist.ReduceOp.SUM)
    return reduced / dist.get_world_size()


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(16, 8), nn.Embedding(8, 8)
        self.attention, self.dropout, self.norm = nn.Linear(8, 24, bias=False), nn.Dropout(0.1), nn.LayerNorm(8)
        self.head = nn.Linear(8, 16, bias=False)
        self.tokens.weight = self.head.weight

    def forward(self, inputs, targets):
        x = self.dropout(self.tokens(inputs) + self.positions.weight)
        x = x + nn.functional.scaled_dot_product_attention(*self.attention(x).chunk(3, -1), is_causal=True)
        return nn.functional.cross_entropy(self.head(self.norm(x)).flatten(0, 1), targets.flatten())


def nanogpt(steps=7, accumulation=2):
    if dist.get_rank() == 0 and not Path("train.bin").exists():
        torch.save(torch.arange(200) * 7 % 16, "train.bin")
    dist.barrier()
    data = torch.load("train.bin")
    torch.manual_seed(1337 + dist.get_rank())

    def get_batch():
        rows = torch.stack([data[start : start + 9] for start in torch.randint(len(data) - 9, (4,))])
        return rows[:, :-1], rows[:, 1:]

    model = raw_model = GPT()
    decay, others = (
        [parameter for parameter in model.parameters() if (parameter.dim() >= 2) == kind] for kind in (True, False)
    )
    optimizer = torch.optim.AdamW([{"params": decay, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}])
    if PORTED:
        optimizer = paramserver.torch.DistributedOptimizer(optimizer, model, name="gpt", max_grad_norm=0.5)
        optimizer.track()
    else:
        model = DistributedDataParallel(model)
    for step in optimizer.model.steps(steps) if PORTED else range(steps):
        for group in optimizer.param_groups:
            group["lr"] = 0.01 * (1 + math.cos(math.pi * step / steps))
        if step % 2 == 0:
            with torch.no_grad():
                log(f"gpt validation {step}", mean(raw_model.eval()(*get_batch())))
            raw_model.train()
        for micro_step in range(accumulation):
            model.require_backward_grad_sync = micro_step == accumulation - 1
            loss = model(*get_batch()) / accumulation
            loss.backward()
        if not PORTED:
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
        log(f"gpt loss {step}", mean(loss))
    log("gpt weights", nn.utils.parameters_to_vector(raw_model.parameters()))
    if PORTED:
        optimizer.close()


def timm(epochs=3):
    rank = dist.get_rank()
    dist.broadcast_object_list(seed := [42 if rank == 0 else None])
    torch.manual_seed(seed[0])
    images = torch.randn(32, 1, 4, 4)
    dataset = TensorDataset(images, (images.mean((1, 2, 3)) > 0).long())
    torch.manual_seed(seed[0] + rank)
    layers = nn.Conv2d(1, 4, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(16, 2)
    model = raw_model = nn.Sequential(*layers)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, nesterov=True, weight_decay=1e-3)
    if PORTED:
        optimizer = paramserver.torch.DistributedOptimizer(optimizer, model, name="timm")
    else:
        model = DistributedDataParallel(model)
    ema = copy.deepcopy(raw_model)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "min", 0.5, patience=0, threshold=0.9)
    sampler = DistributedSampler(dataset)
    loader = (StatefulDataLoader if PORTED else DataLoader)(dataset, 4, sampler=sampler, generator=torch.Generator())
    if PORTED:
        optimizer.track(scheduler=scheduler, loader=loader, ema=ema)
    for epoch in optimizer.epochs(epochs) if PORTED else range(epochs):
        sampler.set_epoch(epoch)
        dist.broadcast(mixup := torch.tensor(0.9 - 0.1 * epoch - rank), 0)
        for index, (inputs, labels) in (optimizer.enumerate if PORTED else enumerate)(loader):
            mixed = mixup * inputs + (1 - mixup) * inputs[torch.randperm(4)]
            loss = nn.functional.cross_entropy(model(mixed), labels, label_smoothing=0.1)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            for average, parameter in zip(ema.parameters(), raw_model.parameters(), strict=True):
                average.data.lerp_(parameter.data, 0.2)
            log(f"timm loss {epoch}/{index}", mean(loss))
        for name, buffer in raw_model.named_buffers():
            if "running" in name:
                dist.broadcast(buffer, 0)
        with torch.no_grad():
            inputs, labels = dataset[rank::2]
            outputs = raw_model.eval()(inputs)
        raw_model.train()
        scheduler.step(mean(nn.functional.cross_entropy(outputs, labels)))
        log(f"timm accuracy {epoch}", mean((outputs.argmax(1) == labels).float().mean()))
    log("timm weights", nn.utils.parameters_to_vector([*raw_model.parameters(), *ema.parameters()]))
    log("timm rate", optimizer.param_groups[0]["lr"])


def work(directory):
    os.chdir(directory)
    if PORTED:
        init_process_group("paramserver")
    else:
        init_process_group("gloo", f"file://{directory}/store", rank=int(os.environ["RANK"]), world_size=2)
    nanogpt()
    timm()
    dist.all_gather_object(ranks := [None, None], dist.get_rank())
    log("finished", ranks)
    destroy_process_group()


@pytest.mark.timeout(600)
@pytest.mark.long  # test_torch_collectives.py and test_torch_tracking.py restart such loops in CI.
def test_ported_loops_match_ddp_through_kills(tmp_path):
    """Workers are killed at five points. Every logged loss, metric and weight still matches the DDP run."""
    script = [python(), __file__, str(tmp_path)]
    environment = {"PYTHONPATH": str(Path(__file__).parents[3]), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    launch = [sys.executable, "-m", "paramserver", "launch", "-n", "2", "--max-restarts", str(len(KILLS))]
    launch += ["--local-servers", str(tmp_path / "servers"), "--", *script]
    ddp = [Child("ddp", script, tmp_path / f"{n}.out", environment={**environment, "RANK": str(n)}) for n in range(2)]
    job = Child("job", launch, tmp_path / "job.out", environment=environment)
    for children in (ddp, [job]):
        with contextlib.ExitStack() as running:
            for child in children:
                child.start()
                running.callback(child.terminate)
            for child in children:
                assert child.wait(500) == 0, child.output()
    assert job.output().count("was killed by SIGKILL") == len(KILLS)
    for rank in range(2):
        expected = dict(map(json.loads, (tmp_path / f"ddp-{rank}.log").read_text().splitlines()))
        actual = defaultdict(list)
        for key, value in map(json.loads, (tmp_path / f"ported-{rank}.log").read_text().splitlines()):
            actual[key].append(value)
        assert actual.keys() == expected.keys()
        for key, values in actual.items():
            assert values == [pytest.approx(expected[key], rel=1e-4, abs=2e-5)] * len(values), key
    assert expected["timm rate"] < 0.1, "the schedule depends on a reduced value"


if __name__ == "__main__":
    work(sys.argv[1])

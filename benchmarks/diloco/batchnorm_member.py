"""One process of the part `batchnorm`. Its arguments are its rank or "new", the servers, a directory and the rounds."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import load_file
from torch import nn

import paramserver
import paramserver.torch
from benchmarks.diloco.batchnorm import LOCAL_STEPS, OUTERS, WORKERS
from benchmarks.diloco.events import emit

CHANNELS, BATCH, INNER_RATE = 16, 32, 1e-3


def convolution(inputs: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, CHANNELS, 3, padding=1, bias=False), nn.BatchNorm2d(CHANNELS))


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(convolution(CHANNELS), nn.ReLU(), convolution(CHANNELS))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return torch.relu(images + self.body(images))


def resnet() -> nn.Module:
    head = (nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(CHANNELS, 10))
    return nn.Sequential(convolution(1), nn.ReLU(), Block(), Block(), *head)


def main(role: str, servers: str, directory: Path, rounds: int) -> None:
    with np.load(directory / "digits.npz") as file:
        data = {name: torch.from_numpy(file[name]) for name in file}

    @torch.no_grad()
    def accuracy(net: nn.Module) -> float:
        right = net.eval()(data["x_test"][:, None]).argmax(1) == data["y_test"]
        return round(100 * right.float().mean().item(), 1)

    for name, outer in zip(OUTERS, (None, paramserver.sgd(1.0)), strict=True):
        torch.manual_seed(1 if role == "new" else 0)
        net = resnet()
        inner = torch.optim.AdamW(net.parameters(), lr=INNER_RATE)
        options = {"servers": servers, "sync_every": LOCAL_STEPS, "outer": outer, "min_workers": WORKERS}
        with paramserver.torch.DiLoCo(net, inner, name=name, **options) as diloco:
            if role != "new":
                images, labels = (data[key][int(role) :: WORKERS] for key in ("x_train", "y_train"))
                for _ in diloco.steps(rounds=rounds):
                    batch = torch.randint(len(labels), (BATCH,))
                    nn.functional.cross_entropy(net(images[batch, None]), labels[batch]).backward()
                    inner.step()
                    inner.zero_grad()
        if role != "new":
            emit(outer=name, trained=accuracy(net))
            continue
        saved = resnet()
        saved.load_state_dict(load_file(directory / f"{name}.safetensors"), strict=True)
        result = {"saved": accuracy(saved), "new_worker": accuracy(net)}
        for module in saved.modules():
            if isinstance(module, nn.BatchNorm2d):
                module.reset_running_stats()
        emit(**result, without_statistics=accuracy(saved))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], Path(sys.argv[3]), int(sys.argv[4]))

"""Trains a layer in plain PyTorch, and lets `Run` store its state. The only argument is the output directory."""

import sys
import time

import torch

import paramserver.torch

torch.manual_seed(0)
net, seen = torch.nn.Linear(8, 1), {"samples": 0}
adam = torch.optim.Adam(net.parameters(), 0.01)
with paramserver.torch.Run("layer", net=net, optimizer=adam, seen=seen, storage=sys.argv[1]) as run:
    for _ in run.steps(10**9):
        seen["samples"] += 4
        adam.zero_grad()
        (net(torch.randn(4, 8)) - 1 / seen["samples"]).square().mean().backward()
        adam.step()
        time.sleep(0.01)

"""Trains a layer with dropout and a schedule through `DistributedOptimizer`, which accepts a wrong restart."""

import time

import torch

import paramserver.torch

torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
adam, data = torch.optim.Adam(net.parameters(), 0.01), torch.Generator().manual_seed(1)
with paramserver.torch.DistributedOptimizer(adam, net, name="layer", timeout=600, exact_resume=False) as optimizer:
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    optimizer.track(scheduler=scheduler, data=data)
    for _ in optimizer.model.steps(10**9):
        optimizer.zero_grad()
        (net(torch.randn(4, 8, generator=data)) - 1).square().mean().backward()
        optimizer.step()
        scheduler.step()
        time.sleep(0.01)

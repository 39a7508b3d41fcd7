"""Factories for the PyTorch learning rate schedulers that the tests cover."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import lr_scheduler as schedulers

STEPS = 10
Make = Callable[[torch.optim.Optimizer], Any]
FACTORIES: dict[str, Make] = {
    "one cycle": lambda of: schedulers.OneCycleLR(of, max_lr=0.5, total_steps=STEPS + 1, cycle_momentum=False),
    "cyclic": lambda of: schedulers.CyclicLR(of, 0.1, 0.5, step_size_up=3, cycle_momentum=False),
    "cosine": lambda of: schedulers.CosineAnnealingLR(of, 8),
    "cosine with warm restarts": lambda of: schedulers.CosineAnnealingWarmRestarts(of, 4),
    "plateau": lambda of: schedulers.ReduceLROnPlateau(of, patience=0, threshold=10.0),
    "lambda": lambda of: schedulers.LambdaLR(of, lambda epoch: 1 / (1 + epoch)),
    "multiplicative": lambda of: schedulers.MultiplicativeLR(of, lambda _: 0.9),
    "polynomial": lambda of: schedulers.PolynomialLR(of, STEPS),
    "milestones": lambda of: schedulers.MultiStepLR(of, [2, 5]),
    "sequence": lambda of: schedulers.SequentialLR(
        of, [schedulers.LinearLR(of, 0.1, total_iters=3), schedulers.CosineAnnealingLR(of, 8)], [3]
    ),
    "chain": lambda of: schedulers.ChainedScheduler(
        [schedulers.ConstantLR(of, 0.1, 2), schedulers.ExponentialLR(of, 0.9)]
    ),
}

"""A PyTorch model on an emulated accelerator: each layer sleeps instead of computing, and yields a real gradient.

A host also waits while its GPU works. Sleeping leaves the CPU to the workers and servers that share the machine.
"""

from __future__ import annotations

import time
from typing import Any

import torch

LAYERS = 24


class _Compute(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, value: torch.Tensor, weight: torch.Tensor, seconds: float) -> torch.Tensor:
        context.seconds = seconds
        context.save_for_backward(weight)
        time.sleep(seconds)
        return value + weight.view(-1)[0]

    @staticmethod
    def backward(context: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, None]:
        time.sleep(2 * context.seconds)
        (weight,), (gradient,) = context.saved_tensors, gradients
        return gradient, weight.add(gradient), None


class _Layer(torch.nn.Module):
    def __init__(self, elements: int, seconds: float, shape: tuple[int, ...]) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.linspace(-1, 1, elements).view(shape))
        self._seconds = seconds

    def forward(self, value: torch.Tensor) -> Any:
        return _Compute.apply(value, self.weight, self._seconds)


def emulated_net(model_bytes: int, compute_s: float, shape: tuple[int, ...] = (-1,)) -> torch.nn.Module:
    """Return a network of equally sized float32 layers, whose input is a tensor with one element.

    The forward pass takes a third of `compute_s`, and the backward pass takes the rest. A layer's gradient is its
    weight plus the gradient of the output.
    """
    elements, seconds = model_bytes // 4 // LAYERS, compute_s / 3 / LAYERS
    return torch.nn.Sequential(*(_Layer(elements, seconds, shape) for _ in range(LAYERS)))

"""Optimizers that the servers lack. Lion and LAMB are written as a user would write them, from their papers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch


class Lion(torch.optim.Optimizer):
    def __init__(self, parameters: Iterable[Any], lr: float, weight_decay: float = 0.0) -> None:
        super().__init__(parameters, {"lr": lr, "betas": (0.9, 0.99), "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        loss = None if closure is None else torch.enable_grad()(closure)()
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            for parameter in (one for one in group["params"] if one.grad is not None):
                average = self.state[parameter].setdefault("exp_avg", torch.zeros_like(parameter))
                parameter.mul_(1 - group["lr"] * group["weight_decay"])
                parameter.sub_(average.lerp(parameter.grad, 1 - beta1).sign_(), alpha=group["lr"])
                average.lerp_(parameter.grad, 1 - beta2)
        return loss


class Lamb(torch.optim.Optimizer):
    def __init__(self, parameters: Iterable[Any], lr: float, weight_decay: float = 0.0) -> None:
        super().__init__(parameters, {"lr": lr, "betas": (0.9, 0.999), "eps": 1e-6, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        loss = None if closure is None else torch.enable_grad()(closure)()
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            step = group["step"] = group.get("step", 0) + 1
            for parameter in (one for one in group["params"] if one.grad is not None):
                state = self.state[parameter]
                if not state:
                    state.update(exp_avg=torch.zeros_like(parameter), exp_avg_sq=torch.zeros_like(parameter))
                mean = state["exp_avg"].lerp_(parameter.grad, 1 - beta1) / (1 - beta1**step)
                square = state["exp_avg_sq"].lerp_(parameter.grad.square(), 1 - beta2) / (1 - beta2**step)
                update = mean / (square.sqrt() + group["eps"]) + group["weight_decay"] * parameter
                norms = parameter.norm(), update.norm()
                parameter.sub_(update, alpha=group["lr"] * (float(norms[0] / norms[1]) if all(norms) else 1.0))
        return loss


def muon_with_adamw(groups: list[dict[str, Any]], lr: float) -> list[torch.optim.Optimizer]:
    """Use Muon for the first group, which must hold only matrices, and AdamW for the other groups."""
    return [torch.optim.Muon(groups[:1], lr=lr, adjust_lr_fn="match_rms_adamw"), torch.optim.AdamW(groups[1:], lr=lr)]


def _as_list(make: Callable[..., torch.optim.Optimizer]) -> Callable[..., list[torch.optim.Optimizer]]:
    return lambda groups, lr: [make(groups, lr=lr)]


ON_WORKERS: dict[str, Callable[..., list[torch.optim.Optimizer]]] = {
    "Muon with AdamW": muon_with_adamw,
    "Lion": _as_list(Lion),
    "LAMB": _as_list(Lamb),
    "Adafactor": _as_list(torch.optim.Adafactor),
    "amsgrad": _as_list(partial(torch.optim.AdamW, amsgrad=True)),
}
"""Optimizer factories by name. Each takes the parameter groups and the learning rate."""

"""Translates an optax transformation into a server-side optimizer, or rejects it if the servers cannot run it.

optax has no API for inspecting a transformation. This module reads the kind of a transformation from the name of its
update function, and the arguments from that function's closure. Anything that is not recognized exactly raises an
error, so a change in optax cannot silently change a result.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from paramserver.errors import InvalidArgument
from paramserver.numerics.optimizers import OptimizerSpec, adam, adamw, momentum, sgd

_ARGUMENTS = {
    "clip_by_global_norm": {"max_norm"},
    "add_decayed_weights": {"weight_decay", "mask"},
    "trace": {"decay", "nesterov", "accumulator_dtype"},
    "scale_by_adam": {"b1", "b2", "eps", "eps_root", "mu_dtype", "nesterov"},
    "scale": {"step_size"},
    "scale_by_schedule": {"step_size_fn"},
}
SUPPORTED = (
    "the servers run clip_by_global_norm, then sgd, adam or adamw with add_decayed_weights, then scale or "
    "scale_by_schedule"
)
_ALTERNATIVES = {
    "MultiSteps": "use accumulate() to add up gradients",
    "apply_if_finite": "pass non_finite=paramserver.NonFinite.SKIP",
    "inject_hyperparams": "pass a schedule as the learning rate, or hyperparameters= to step()",
    "masked": "pass frozen= or param_groups=",
    "partition": "pass frozen= or param_groups=",
    "scale_by_rms": "use paramserver.rmsprop, which is defined as in PyTorch",
    "scale_by_rss": "use paramserver.adagrad, which is defined as in PyTorch",
}
PASS_THE_CHAIN = (
    "pass the whole chain as the optimizer, as in paramserver.jax.optimizer(client, name, optax.chain("
    "optax.clip_by_global_norm(1.0), optax.adam(schedule))), or use max_grad_norm= and hyperparameters="
)


class _Stage(NamedTuple):
    kind: str
    arguments: dict[str, Any]


def _stages(update: Any) -> Iterator[_Stage]:
    """Yield the transformations that an update function applies, in order."""
    kind = getattr(update, "__qualname__", type(update).__name__).partition(".")[0]
    if not inspect.isfunction(update) or not update.__module__.startswith("optax."):
        yield _Stage(kind if inspect.ismethod(update) else f"the function {kind}", {})
        return
    found = dict(inspect.getclosurevars(update).nonlocals)
    if kind in ("chain", "named_chain") and (members := _members(found)):
        for member in members:
            yield from _stages(member)
    elif kind == "with_extra_args_support" and "tx" in found:
        yield from _stages(found["tx"].update)
    elif kind == "masked" and found.keys() >= {"inner", "mask"}:
        inner = list(_stages(found["inner"].update))
        decays = len(inner) == 1 and inner[0].arguments.keys() == {"weight_decay"}
        yield _Stage(inner[0].kind, inner[0].arguments | {"mask": found["mask"]}) if decays else _Stage(kind, {})
    elif kind != "identity":
        yield _Stage(kind, found)


def _members(variables: Mapping[str, Any]) -> list[Any]:
    """Return the update functions of a chain's members.

    `variables` holds the closure variables or local variables of the chain's own update function.
    """
    return list(variables.get("update_fns") or (one.update for _, one in variables.get("transforms", ())))


class Recipe:
    """The server-side optimizer, clipping limit and schedules that are equivalent to an optax transformation."""

    def __init__(self, transformation: Any) -> None:
        """Parse the transformation. Raises InvalidArgument, which names the member that the servers cannot run."""
        stages = list(_stages(transformation.update))

        def take(*kinds: str) -> dict[str, Any]:
            if not stages or stages[0].kind not in kinds:
                return {}
            kind, arguments = stages.pop(0)
            if arguments.keys() | {"mask"} != _ARGUMENTS[kind] | {"mask"}:
                raise InvalidArgument(f"optax.{kind} of this version of optax is not supported", "use optax 0.2.9")
            return arguments

        clip, self._decay = take("clip_by_global_norm"), take("add_decayed_weights")
        self.max_grad_norm = float(clip["max_norm"]) if clip else None
        self._make: Callable[..., OptimizerSpec] = sgd
        self._fixed: dict[str, Any] = {}
        if given := take("trace"):
            _require("trace", given, accumulator_dtype=(None, np.float32))
            self._make, self._fixed = momentum, {"momentum": float(given["decay"]), "nesterov": bool(given["nesterov"])}
        elif given := take("scale_by_adam"):
            _require("scale_by_adam", given, eps_root=(0.0,), nesterov=(False,), mu_dtype=(None, np.float32))
            self._make = adam
            self._fixed = {"beta1": float(given["b1"]), "beta2": float(given["b2"]), "epsilon": float(given["eps"])}
            if stages and stages[0].kind == "add_decayed_weights" and not self._decay:
                self._make, self._decay = adamw, take("add_decayed_weights")
        self._factors: list[Any] = []
        while given := take("scale", "scale_by_schedule"):
            self._factors += given.values()
        if stages:
            kind = stages[0].kind
            where = " at this position in the chain" if kind in _ARGUMENTS else ""
            raise InvalidArgument(f"the servers cannot run {kind}{where}", _ALTERNATIVES.get(kind, SUPPORTED))
        self._exempt: list[str] = []
        """The names of the leaves that have no weight decay."""
        self._values(0)

    def options(self, params: Any, names: list[str]) -> dict[str, Any]:
        """Return the arguments for `Client.model`, given the parameters and the names of their leaves."""
        if (nnx := sys.modules.get("flax.nnx")) is not None and hasattr(nnx, "as_pure"):
            # optax evaluates the mask in update(), where nnx.Optimizer passes plain arrays. Use plain arrays here too.
            params = nnx.as_pure(params) if callable(self._decay.get("mask")) else params
        self._exempt = self._without_decay(params, names)
        if len(self._exempt) == len(names):
            self._decay, self._exempt = {}, []
        groups = [{"params": self._exempt, "weight_decay": 0.0}] if self._exempt else []
        return {"optimizer": self._make(**self._values(0), **self._fixed), "param_groups": groups}

    def check_mask(self, grads: Any, names: list[str]) -> None:
        """Raise InvalidArgument if the weight decay mask selects other leaves than it did when `options` was called."""
        if differing := set(self._without_decay(grads, names)) ^ set(self._exempt):
            cause = f"the mask of the weight decay treats leaf {min(differing)!r} differently in init() and in a step"
            raise InvalidArgument(cause, "pass a tree of booleans, or a function that depends only on the shapes")

    def _without_decay(self, tree: Any, names: list[str]) -> list[str]:
        import jax

        mask = self._decay.get("mask", True)
        # The mask is either a function or a tree of booleans. `callable` cannot distinguish them, because the tree may
        # be a callable module. Treat the mask as a function only if its leaves are also callable.
        if callable(mask) and all(map(callable, jax.tree.leaves(mask))):
            mask = mask(tree)
        spread = jax.tree.map(lambda decays, part: jax.tree.map(lambda _: bool(decays), part), mask, tree)
        return [name for name, decays in zip(names, jax.tree.leaves(spread), strict=True) if not decays]

    def hyperparameters(self, step: int) -> list[dict[str, float]]:
        """Return the hyperparameters of each parameter group for this step."""
        values = self._values(step)
        return [values | {"weight_decay": 0.0}, values] if self._exempt else [values]

    def _values(self, step: int) -> dict[str, float]:
        import jax.numpy as jnp

        def at_step(value: Any) -> float:
            return float(value(jnp.int32(step)) if callable(value) else value)

        rate = 0.0 - math.prod(map(at_step, self._factors))
        if rate < 0:
            cause = f"the chain adds {-rate:g} times the gradient in step {step}, but the servers only descend"
            raise InvalidArgument(cause, "end the chain with optax.scale_by_learning_rate(rate)")
        return {"learning_rate": rate, "weight_decay": at_step(self._decay.get("weight_decay", 0.0))}


def _require(kind: str, given: Mapping[str, Any], **allowed: tuple[Any, ...]) -> None:
    for name, values in allowed.items():
        if given[name] not in values:
            raise InvalidArgument(f"the servers cannot run {kind} with {name}={given[name]}", "leave that option out")


def check_callers(*, alone: bool, averages: bool, resumed: bool) -> None:
    """Raise InvalidArgument if an optax transformation around this optimizer would not have its usual effect.

    For example, a clipping transformation placed before the optimizer in a chain would clip each rank's gradient
    instead of the mean. A member of a chain has no access to the other members, so this function reads those members
    from the stack frame of the chain's update function.

    Args:
        alone: Whether each update uses only this rank's gradient.
        averages: Whether the gradients of the ranks are averaged instead of summed.
        resumed: Whether the model had already been trained when this process opened it.
    """
    import jax

    linear = {"scale", "add_decayed_weights"} if averages else {"scale"}
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        kind = frame.f_code.co_qualname.partition(".")[0]
        if not frame.f_globals.get("__name__", "").startswith("optax.") or kind == "with_extra_args_support":
            continue
        variables = frame.f_locals
        if kind not in ("chain", "named_chain") or "new_state" not in variables:
            cause = f"optax.{kind} cannot wrap an optimizer that runs on the servers"
            raise InvalidArgument(cause, _ALTERNATIVES.get(kind, SUPPORTED))
        members, done = _members(variables), variables["new_state"]
        before = [stage.kind for member in members[: len(done)] for stage in _stages(member)]
        for stage in (stage for member in members[len(done) + 1 :] for stage in _stages(member)):
            cause = f"{stage.kind} comes after this optimizer in the chain, so it would not change the servers' weights"
            raise InvalidArgument(cause, PASS_THE_CHAIN)
        if not alone and (others := [one for one in before if one not in linear]):
            cause = f"{others[0]} comes before this optimizer in the chain, so it would apply to each rank's gradient"
            raise InvalidArgument(f"{cause} instead of the mean", PASS_THE_CHAIN)
        if resumed and jax.tree.leaves(done):
            cause = f"the chain has state on this worker ({', '.join(before)}), which a restart does not restore"
            raise InvalidArgument(cause, PASS_THE_CHAIN)

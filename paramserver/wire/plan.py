"""The plan of a step: the hyperparameters and options that all ranks send with their gradients (S14 one-plan).

Equal plans have equal bytes, so a leader compares bytes and decodes only to explain a difference.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache

from google.protobuf.message import DecodeError

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Problem, Reason, Refusal, invalid, refuse_problems
from paramserver.wire.optimizers.interface import OptimizerSpec, decimal
from paramserver.wire.spec import ModelSpec

TRACKED_BYTES_MAX = 2048


@dataclass(frozen=True, slots=True)
class Plan:
    """The default plan uses the hyperparameters of the model's spec, and encodes as no bytes."""

    groups: tuple[OptimizerSpec, ...] = ()
    """The hyperparameters of each parameter group."""
    max_grad_norm: float | None = None
    tracked: str = ""
    """The names of the objects whose state each rank stores with the step."""

    def validate(self) -> list[Problem]:
        problems = [
            replace(problem, field=problem.field.replace("optimizer", f"param_groups[{index}]"))
            for index, group in enumerate(self.groups)
            for problem in group.validate()
        ]
        if self.max_grad_norm is not None and not self.max_grad_norm > 0:
            problems.append(Problem("max_grad_norm", "a number > 0", repr(self.max_grad_norm)))
        if len(self.tracked.encode()) > TRACKED_BYTES_MAX:
            problems.append(Problem("tracked", f"at most {TRACKED_BYTES_MAX} bytes of names", self.tracked))
        return problems


def encode_plan(plan: Plan) -> bytes:
    # Adding 0.0 turns -0.0 into 0.0, which would otherwise have other bytes.
    numbers = [value + 0.0 for group in plan.groups for value in group.numbers().values()]
    message = pb.StepPlan(hyperparameters=numbers, max_grad_norm=plan.max_grad_norm or 0.0, tracked=plan.tracked)
    return message.SerializeToString()


def decode_plan(data: bytes, spec: ModelSpec) -> Plan:
    """The plan, with the spec's hyperparameters if it names none. Raises `Refusal` if it does not fit the model."""
    plan = _decoded(data, spec.optimizer.__class__, len(spec.param_groups))
    return plan if plan.groups or not spec.param_groups else replace(plan, groups=spec.param_groups)


@lru_cache(maxsize=256)
def _decoded(data: bytes, kind: type[OptimizerSpec], groups: int) -> Plan:
    """Cached, because every block of a step carries the same plan."""
    try:
        message = pb.StepPlan.FromString(data)
    except DecodeError:
        raise invalid("plan", "a StepPlan message", f"{len(data)} other bytes") from None
    template = kind.examples()[0].numbers()
    numbers, size = list(message.hyperparameters), len(template)
    if len(numbers) not in (0, groups * size):
        raise invalid("plan", f"{size} hyperparameters for each of {groups} groups", f"{len(numbers)} numbers")
    if message.max_grad_norm and not groups:
        raise invalid("max_grad_norm", "a model with parameter groups", "a model without")
    rows = (dict(zip(template, numbers[at : at + size], strict=True)) for at in range(0, len(numbers), size))
    plan = Plan(tuple(map(kind.of, rows)), message.max_grad_norm or None, message.tracked)
    refuse_problems(plan.validate())
    return plan


def disagreement(spec: ModelSpec, step: int, plans: Mapping[int, bytes]) -> Refusal:
    """The error for two ranks whose plans differ. `plans`: by rank."""
    (low, one), (high, other) = ((rank, _fields(decode_plan(data, spec))) for rank, data in sorted(plans.items()))
    field = next((name for name in one if one[name] != other[name]), "plan")
    return Refusal(
        Reason.CONFLICT,
        f"the ranks disagree on {field} in step {step}: rank {low} has {one.get(field)}, rank {high} has "
        f"{other.get(field)}; the step was not applied",
        field=field,
        hint="use the same settings on every rank; if one was restarted, restore its scheduler with optimizer.track()",
    )


def _fields(plan: Plan) -> dict[str, object]:
    fields: dict[str, object] = {"the tracked objects": plan.tracked or "none", "max_grad_norm": plan.max_grad_norm}
    for index, group in enumerate(plan.groups):
        for name, value in group.numbers().items():
            fields[f"{name} of parameter group {index}"] = value if isinstance(value, bool) else decimal(value)
    return fields

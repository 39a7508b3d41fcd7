"""Encodes and decodes the *plan* of a step: the hyperparameters and options that ranks send with their gradients.

All ranks must send the same plan for a step (S14 one-plan). Equal plans have equal encodings, so the Raft leader
compares only the bytes. If two plans differ, the leader decodes both, so that its error can name the difference.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache

from google.protobuf.message import DecodeError

from paramserver.common.conditions import Condition
from paramserver.common.errors import Problem, Reason, Refusal, invalid, refuse_problems
from paramserver.model.spec import ModelSpec, rate_problems
from paramserver.numerics.optimizers.interface import OptimizerSpec, decimal
from paramserver.numerics.types import float32
from paramserver.v1 import paramserver_pb2 as pb

TRACKED_BYTES_MAX = 2048
FLOAT32_MAX = float32(3.4028234e38)
FOLLOWS = -1.0
"""A special value for an embedding table's learning rate. It means that the table's rate scales with the model's
learning rate (see `table_rates`).
"""


@dataclass(frozen=True, slots=True)
class StepPlan:
    """The settings of one step.

    The default plan uses the hyperparameters of the model's spec, and its encoding is empty.
    """

    groups: tuple[OptimizerSpec, ...] = ()
    """The hyperparameters of each parameter group."""
    max_grad_norm: float | None = None
    tracked: str = ""
    """The names of the objects, such as a scheduler, whose state each rank stores on the servers with the step."""
    table_rates: tuple[float, ...] = ()
    """The learning rate of each embedding table, or FOLLOWS. An empty tuple means FOLLOWS for every table."""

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
        for rate in self.table_rates:
            problems += [] if rate == FOLLOWS else rate_problems("table_rates", rate)
        return problems


def encode_plan(plan: StepPlan) -> bytes:
    # Adding 0.0 turns -0.0 into 0.0, so that equal values have equal encodings.
    numbers = [value + 0.0 for group in plan.groups for value in group.numbers().values()]
    message = pb.StepPlan(hyperparameters=numbers, max_grad_norm=plan.max_grad_norm or 0.0, tracked=plan.tracked)
    message.table_rates.extend(rate + 0.0 for rate in plan.table_rates)
    return message.SerializeToString()


def decode_plan(data: bytes, spec: ModelSpec) -> StepPlan:
    """Decode a plan. If it has no hyperparameters, take them from the spec.

    Raises `Refusal` if the plan is invalid or does not match the model.
    """
    plan = _decoded(data, spec.optimizer.__class__, len(spec.param_groups))
    if len(plan.table_rates) not in (0, len(spec.tables)):
        raise invalid("table_rates", f"one rate for each of {len(spec.tables)} tables", len(plan.table_rates))
    return plan if plan.groups or not spec.param_groups else replace(plan, groups=spec.param_groups)


@lru_cache(maxsize=256)
def _decoded(data: bytes, kind: type[OptimizerSpec], groups: int) -> StepPlan:
    """Decode and validate a plan. The result is cached, because every block of a step carries the same plan."""
    try:
        message = pb.StepPlan.FromString(data)
    except DecodeError:
        raise invalid("plan", "a StepPlan message", f"{len(data)} bytes that cannot be decoded") from None
    template = kind.examples()[0].numbers()
    numbers, size = list(message.hyperparameters), len(template)
    if len(numbers) not in (0, groups * size):
        raise invalid("plan", f"{size} hyperparameters for each of {groups} groups", f"{len(numbers)} numbers")
    if message.max_grad_norm and not groups:
        raise invalid("max_grad_norm", "a model with parameter groups", "a model without them")
    rows = (dict(zip(template, numbers[at : at + size], strict=True)) for at in range(0, len(numbers), size))
    plan = StepPlan(
        tuple(map(kind.of, rows)), message.max_grad_norm or None, message.tracked, tuple(message.table_rates)
    )
    refuse_problems(plan.validate())
    return plan


def table_rates(spec: ModelSpec, plan: StepPlan, changed: float | None) -> list[float]:
    """Return the learning rate of each embedding table for one step.

    If `plan.table_rates` gives a rate for a table, that rate is used unchanged. Otherwise the table's rate starts from
    its value in the spec, and changes in proportion to the model's rate. For example, if the model's rate has dropped
    from 0.1 to 0.05, a table with a rate of 0.4 gets 0.2.

    `changed` is the model's rate for this step if `set_learning_rate` has set one, and otherwise None.
    """
    first = (spec.param_groups or (spec.optimizer,))[0].learning_rate
    now = changed if changed is not None else plan.groups[0].learning_rate if plan.groups else first

    def following(own: float) -> float:
        if own == first:
            return now
        return min(float32(own * (now / first)), FLOAT32_MAX) if first else own

    given = plan.table_rates or (FOLLOWS,) * len(spec.tables)
    pairs = zip(spec.tables, given, strict=True)
    return [following(table.optimizer.learning_rate) if rate == FOLLOWS else rate for table, rate in pairs]


def disagreement(spec: ModelSpec, step: int, plans: Mapping[int, bytes]) -> Refusal:
    """Return the error for two ranks whose plans differ. `plans` maps both ranks to their encoded plans."""
    (low, one), (high, other) = ((rank, _fields(decode_plan(data, spec))) for rank, data in sorted(plans.items()))
    field = next((name for name in one if one[name] != other[name]), "plan")
    return Refusal(
        Reason.CONFLICT,
        f"the ranks disagree on {field} in step {step}: rank {low} has {one.get(field)}, rank {high} has "
        f"{other.get(field)}; the step was not applied",
        condition=Condition.RANKS_DISAGREE,
        field=field,
        hint="use the same settings on every rank; if one was restarted, restore its scheduler with optimizer.track()",
    )


def _fields(plan: StepPlan) -> dict[str, object]:
    fields: dict[str, object] = {"the tracked objects": plan.tracked or "none", "max_grad_norm": plan.max_grad_norm}
    fields["table_rates"] = [None if rate == FOLLOWS else decimal(rate) for rate in plan.table_rates] or "none"
    for index, group in enumerate(plan.groups):
        for name, value in group.numbers().items():
            fields[f"{name} of parameter group {index}"] = value if isinstance(value, bool) else decimal(value)
    return fields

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
from paramserver.model.spec import Mode, ModelSpec, rate_problems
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
    explicit_rates: tuple[int, ...] = ()
    """The groups for which the push names the spec's own learning rate, so that `group_rate` keeps it."""

    @property
    def changes_update(self) -> bool:
        """Whether the plan has hyperparameters or clipping, which the update of a dense block needs."""
        return bool(self.groups) or self.max_grad_norm is not None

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
    message.explicit_rates.extend(plan.explicit_rates)
    return message.SerializeToString()


def decode_plan(data: bytes, spec: ModelSpec) -> StepPlan:
    """Decode a plan. If it has no hyperparameters, take those of the spec's parameter groups.

    Raises `Refusal` if the plan is invalid or does not match the model.
    """
    plan = _decoded(data, spec.optimizer.__class__, len(spec.groups))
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
    if len(message.explicit_rates) > groups or any(group >= groups for group in message.explicit_rates):
        raise invalid("explicit_rates", f"indexes of {groups} groups", "other numbers")
    rows = (dict(zip(template, numbers[at : at + size], strict=True)) for at in range(0, len(numbers), size))
    plan = StepPlan(
        groups=tuple(map(kind.of, rows)),
        max_grad_norm=message.max_grad_norm or None,
        tracked=message.tracked,
        table_rates=tuple(message.table_rates),
        explicit_rates=tuple(message.explicit_rates),
    )
    refuse_problems(plan.validate())
    return plan


def group_rate(spec: ModelSpec, plan: StepPlan, group: int, changed: float | None) -> float:
    """Return the learning rate of a parameter group for one step (S11 rate-by-step).

    `changed` is the model's rate for this step if `set_learning_rate` has set one, and otherwise None. A rate that the
    push names is used unchanged. Otherwise, the group's rate in the spec changes in proportion to the model's rate.
    """
    own = spec.groups[group].learning_rate
    pushed = plan.groups[group].learning_rate if plan.groups else own
    if changed is None or pushed != own or group in plan.explicit_rates:
        return pushed
    return _in_proportion(own, spec.optimizer.learning_rate, changed)


def scales_groups(spec: ModelSpec) -> bool:
    """Return whether `set_learning_rate` needs `group_rate`, because the model's pushes have learning rates."""
    return bool(spec.param_groups) and spec.mode is not Mode.ROUNDS


def table_rates(spec: ModelSpec, plan: StepPlan, changed: float | None) -> list[float]:
    """Return the learning rate of each embedding table for one step.

    If `plan.table_rates` gives a rate for a table, that rate is used unchanged. Otherwise the table's rate starts from
    its value in the spec, and changes in proportion to the first group's rate. For example, if that rate has dropped
    from 0.1 to 0.05, a table with a rate of 0.4 gets 0.2.

    `changed` is as in `group_rate`.
    """
    first, now = spec.groups[0].learning_rate, group_rate(spec, plan, 0, changed)
    given = plan.table_rates or (FOLLOWS,) * len(spec.tables)
    return [
        _in_proportion(table.optimizer.learning_rate, first, now) if rate == FOLLOWS else rate
        for table, rate in zip(spec.tables, given, strict=True)
    ]


def _in_proportion(own: float, first: float, now: float) -> float:
    """Return what the rate `own` becomes when the rate that it follows has changed from `first` to `now`."""
    if own == first:
        return now
    return min(float32(own * (now / first)), FLOAT32_MAX) if first else own


def disagreement(spec: ModelSpec, step: int, plans: Mapping[int, bytes]) -> Refusal:
    """Return the error for two ranks whose plans differ. `plans` maps both ranks to their encoded plans."""
    (low, one), (high, other) = ((rank, _fields(spec, decode_plan(data, spec))) for rank, data in sorted(plans.items()))
    field = next((name for name in one if one[name] != other[name]), "plan")
    return Refusal(
        Reason.CONFLICT,
        f"the ranks disagree on {field} in step {step}: rank {low} has {one.get(field)}, rank {high} has "
        f"{other.get(field)}; the step was not applied",
        condition=Condition.RANKS_DISAGREE,
        field=field,
        hint="use the same settings on every rank; if one was restarted, it must restore the state of its schedule, "
        "for example with track()",
    )


def _fields(spec: ModelSpec, plan: StepPlan) -> dict[str, object]:
    fields: dict[str, object] = {"the tracked objects": plan.tracked or "none", "max_grad_norm": plan.max_grad_norm}
    fields["table_rates"] = [None if rate == FOLLOWS else decimal(rate) for rate in plan.table_rates] or "none"
    groups = plan.groups or spec.groups
    labels = [f" of parameter group {index}" for index in range(len(groups))] if len(groups) > 1 else [""]
    for label, group in zip(labels, groups, strict=True):
        for name, value in group.numbers().items():
            fields[name + label] = value if isinstance(value, bool) else decimal(value)
    for index, label in enumerate(labels):
        fields[f"whether to pass learning_rate{label}"] = "passed it" if index in plan.explicit_rates else "omitted it"
    return fields

"""A block of a model without parameter groups does not store the norm of its last step."""

import pytest

from paramserver.model import grouped_update

NAME = "norm_needs_groups"
HAZARD = "37: a failure clips the blocks of one step by different factors (S16)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_a_model_without_groups_has_one_plan_and_one_norm_per_step",
    "tests/simulation/api/test_api_schedules.py::test_clipping_can_be_turned_on_changed_and_turned_off",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    with_norm = grouped_update.with_norm

    def only_with_groups(spec, scalars, norm):
        return with_norm(spec, scalars, norm) if spec.param_groups else scalars

    monkeypatch.setattr(grouped_update, "with_norm", only_with_groups)

"""A model without parameter groups ignores the mask of absent tensors, so momentum and weight decay move them."""

import pytest

from paramserver.model import grouped_update

NAME = "omitted_tensor_gets_zeros"
HAZARD = "37: a partial push changes a tensor that it omits (S29)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_omitted_tensors.py::test_each_tensor_is_updated_as_if_it_were_alone",
    "tests/simulation/api/test_api_omitted_tensors.py::test_a_tensor_that_is_frozen_after_training_stays_unchanged",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    update = grouped_update._update_ungrouped
    monkeypatch.setattr(grouped_update, "_update_ungrouped", lambda *given: update(*given[:3], 0, given[4]))

"""An omitted tensor shares Adam's bias correction with the other tensors of its block."""

from collections.abc import Sequence

import pytest

from paramserver.model import grouped_update
from paramserver.model.layout import Layout

NAME = "omitted_tensor_counts_updates"
HAZARD = "37: a tensor's next update depends on the tensors that share its block (S29)"
CAUGHT_BY = ["tests/simulation/api/test_api_omitted_tensors.py::test_each_tensor_is_updated_as_if_it_were_alone"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def shared(layout: Layout, block: int, by_tensor: Sequence[tuple[float, ...]]) -> tuple[float, ...]:
        return by_tensor[0]

    monkeypatch.setattr(grouped_update, "joined_scalars", shared)

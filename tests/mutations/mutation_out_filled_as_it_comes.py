"""Each block is written to the caller's arrays as soon as it arrives."""

from typing import Any

import pytest

from paramserver.worker.api.model.pull import Pulls
from paramserver.worker.types.tensors import Tensors

NAME = "out_filled_as_it_comes"
HAZARD = "37: an interrupted pull leaves a mix of two versions in the caller's arrays"
CAUGHT_BY = [
    "tests/unit/worker/test_worker_atomic_output.py::test_timed_out_pull_leaves_out_untouched",
    "tests/unit/worker/test_worker_atomic_output.py::test_timed_out_step_leaves_out_untouched",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Pulls._target

    def target(self: Pulls, out: Any, part: Any, allocate: Any) -> Any:
        return (out, None) if isinstance(out, Tensors) else original(self, out, part, allocate)

    monkeypatch.setattr(Pulls, "_target", target)

"""A milestone moves to the next boundary's version without a comparison of the weights."""

import pytest

NAME = "milestone_names_later_weights"
HAZARD = "37: a milestone names the weights of a later moment (J12)"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_run_milestones.py::test_weights_that_change_after_the_call_do_not_get_its_name",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.run.job.milestones import Milestones

    def pending(self):
        kept, self._kept = self._kept, None
        return kept is not None

    monkeypatch.setattr(Milestones, "unchanged", pending)

"""`Run` restores the settings of an optimizer, but not its moments."""

import pytest

NAME = "run_resumes_without_moments"
HAZARD = "37: a resumed job has the stored weights but the initial optimizer state"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_run_ranks.py::test_three_ranks_that_fail_equal_plain_pytorch",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.run.state.optimizers import OptimizerState

    restore = OptimizerState.set

    def without_moments(self, state):
        restore(self, state)
        self.optimizer.state.clear()

    monkeypatch.setattr(OptimizerState, "set", without_moments)

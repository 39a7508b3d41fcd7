"""Loading a checkpoint restores the weights but zeroes the optimizer state."""

import pytest

from paramserver.numerics.types import Flat
from paramserver.server.shard.machine.state import Shard

NAME = "loaded_without_optimizer"
HAZARD = "37: a loaded model has the checkpoint's weights but the initial optimizer state (M1)"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/test_shard_loading.py::test_training_from_a_checkpoint_is_bit_identical",
    "tests/simulation/test_simulation_checkpoints.py::test_each_generation_resumes_exactly_from_its_checkpoint",
    "tests/process/test_process_backup.py::test_a_backup_under_load_is_restored_into_a_new_cluster",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    fill = Shard.fill

    def with_zeros(self: Shard, index: int, part: int, values: Flat, epoch: int) -> bool:
        return fill(self, index, part, values * 0, epoch)

    monkeypatch.setattr(Shard, "fill", with_zeros)

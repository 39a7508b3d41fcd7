"""The norm for clipping adds the norms of a table's parts instead of their squares."""

import math

import pytest

from paramserver.worker.push.control import StepControl

NAME = "norm_depends_on_parts"
HAZARD = "37: a clipped table depends on the number of data groups (S16)"
CAUGHT_BY = [
    "tests/process/test_process_table_faults.py::test_tables_are_bit_identical_across_faults_and_group_counts",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    whole_norm = StepControl._whole_norm

    def sum_of_norms(self):
        return norm if (norm := whole_norm(self)) < 0 else math.fsum(self._sums.values())

    monkeypatch.setattr(StepControl, "_whole_norm", sum_of_norms)

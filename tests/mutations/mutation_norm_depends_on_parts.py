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
    release = StepControl._release

    def with_sum_of_norms(self, view, norm):
        is_computed = self._clips and not self._applied and norm >= 0
        release(self, view, math.fsum(self._sums.values()) if is_computed else norm)

    monkeypatch.setattr(StepControl, "_release", with_sum_of_norms)

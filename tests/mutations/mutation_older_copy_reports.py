"""A replica takes part in quorum reads before any peer has accepted its start."""

import pytest

from paramserver.consensus.core.quorum_read import NO_REPORT
from paramserver.consensus.runtime import GroupHandle

NAME = "older_copy_reports"
HAZARD = "15: an older copy of a data directory confirms a stale lookup (R11)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_stale_reads.py::test_an_older_copy_of_a_data_directory_confirms_no_lookup",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def read_report(self):
        return NO_REPORT if self._core is None or self.problem or self.distrusted else self._core.report()

    monkeypatch.setattr(GroupHandle, "read_report", read_report)

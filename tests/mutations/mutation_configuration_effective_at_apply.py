from collections import defaultdict

import pytest

from paramserver.consensus.core.interface import Entry
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.membership import Membership

NAME = "configuration_effective_at_apply"
HAZARD = "19: a configuration takes effect when its entry is applied, not when it is appended"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_configurations.py::test_truncation_restores_previous_configuration",
    "tests/paper/test_paper_membership.py::test_6_a_server_always_uses_the_latest_configuration_in_its_log",
    "tests/paper/test_paper_membership.py::test_dissertation_4_3_old_and_new_majorities_never_decide_independently",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    appended, set_applied = Membership.appended, Commit.set_applied
    waiting: dict[int, list[Entry]] = defaultdict(list)

    def wait(self: Membership, entry: Entry) -> None:
        waiting[id(self)].append(entry)

    def apply(self: Commit, index: int) -> None:
        set_applied(self, index)
        membership = self._log._membership
        due = [entry for entry in waiting[id(membership)] if entry.index <= index]
        waiting[id(membership)] = [entry for entry in waiting[id(membership)] if entry.index > index]
        for entry in due:
            appended(membership, entry)

    monkeypatch.setattr(Membership, "appended", wait)
    monkeypatch.setattr(Commit, "set_applied", apply)

import pytest

from paramserver.consensus.core.interface import Configuration
from paramserver.consensus.core.replica import reconfiguration

NAME = "voters_change_in_one_step"
HAZARD = "18: several voters change without a joint configuration, which allows two disjoint majorities"
CAUGHT_BY = [
    "tests/paper/test_paper_membership.py::test_dissertation_4_3_old_and_new_majorities_never_decide_independently",
    "tests/unit/consensus/core/test_core_membership.py::test_a_change_of_voters_passes_through_a_joint_configuration",
    "tests/unit/consensus/core/test_core_random.py::test_random_faults_preserve_safety",
]


def straight_to(current: Configuration, target: Configuration) -> Configuration:
    return target


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconfiguration, "first_step", straight_to)

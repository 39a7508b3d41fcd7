"""Versions in parts on simulated clusters under faults, from processes that hear of a rollback at different moments (P1
whole-versions)."""

import pytest

from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.publishing_parts import run_parts_seed
from paramserver.lab.simulation.publishing_runs import run_trainer_runs_seed

MET = ("publisher killed", "versions published", "versions read", "versions rolled back", "versions refused")


@pytest.mark.timeout(200)
def test_all_parts_of_a_version_follow_the_same_one(monkeypatch: pytest.MonkeyPatch) -> None:
    # A run publishes a handful of versions under faults: at the usual rate most runs meet no rollback.
    monkeypatch.setattr("paramserver.lab.simulation.publishing_parts.ROLLBACK_PERCENT", 50)
    reports = [run_parts_seed(seed) for seed in (1, 4, 7)]
    for report in reports:
        report.raise_if_failed()
    assert not [what for what in MET if not any(report.counts.get(what) for report in reports)]


def test_a_run_ends_although_its_publishers_would_leave_no_quiet_moment() -> None:
    run_parts_seed(20).raise_if_failed()


@pytest.mark.timeout(200)
def test_all_parts_of_a_version_come_from_one_run(monkeypatch: pytest.MonkeyPatch) -> None:
    run_trainer_runs_seed(9).raise_if_failed()
    monkeypatch.setattr("paramserver.server.catalogue.publishing.versions.discard_parts", lambda *_: ())
    with pytest.raises(Violated, match="is mixed"):  # this seed leaves a part behind
        run_trainer_runs_seed(9).raise_if_failed()

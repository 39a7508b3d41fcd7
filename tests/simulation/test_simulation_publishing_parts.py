"""Several processes publish the parts of each version on simulated clusters under faults (P1 whole-versions)."""

import pytest

from paramserver.consensus.simulation.errors import Violated
from tests.simulation.publishing_parts import run_parts_seed
from tests.simulation.publishing_runs import run_trainer_runs_seed

REQUIRED_EVENTS = (
    "publisher killed",
    "versions published",
    "versions read",
    "versions rolled back",
    "versions refused",
)


@pytest.mark.timeout(200)
def test_all_parts_of_a_version_have_same_predecessor(monkeypatch: pytest.MonkeyPatch) -> None:
    """The publishing processes learn of rollbacks at different times. No version mixes parts from before and after."""
    # A run publishes only a few versions, so most runs would have no rollback at the default rate.
    monkeypatch.setattr("tests.simulation.publishing_parts.ROLLBACK_PERCENT", 50)
    reports = [run_parts_seed(seed) for seed in (1, 4, 7)]
    for report in reports:
        report.raise_if_failed()
    assert not [what for what in REQUIRED_EVENTS if not any(report.counts.get(what) for report in reports)]


def test_simulation_terminates_with_constantly_busy_publishers() -> None:
    run_parts_seed(20).raise_if_failed()


@pytest.mark.timeout(200)
def test_all_parts_of_a_version_come_from_one_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """A trainer restarts and leaves a part behind. The seed passes, but mixes parts if `discard_parts` is disabled."""
    run_trainer_runs_seed(11).raise_if_failed()
    monkeypatch.setattr("paramserver.server.catalogue.publishing.versions.discard_parts", lambda *_: ())
    with pytest.raises(Violated, match="is mixed"):  # this seed leaves a part behind
        run_trainer_runs_seed(11).raise_if_failed()

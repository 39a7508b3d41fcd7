"""Several processes publish the parts of each version on simulated clusters under faults (P1 whole-versions)."""

import pytest

from tests.simulation.publishing_parts import run_parts_seed
from tests.simulation.publishing_runs import run_trainer_runs_seed
from tests.simulation.seeds import find_failure, run_until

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
    run_until(run_parts_seed, *REQUIRED_EVENTS)


@pytest.mark.timeout(200)
def test_all_parts_of_a_version_come_from_one_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """A trainer restarts and leaves a part behind. The seed passes, but mixes parts if `discard_parts` is disabled."""
    with monkeypatch.context() as patch:
        patch.setattr("paramserver.server.catalogue.publishing.versions.discard_parts", lambda *_: ())
        mixed = find_failure(run_trainer_runs_seed, "is mixed")
    run_trainer_runs_seed(mixed.seed).raise_if_failed()

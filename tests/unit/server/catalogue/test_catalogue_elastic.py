"""The view of an elastic model contains the ranks that are currently held (E1 elastic-ranks)."""

from __future__ import annotations

from dataclasses import replace

from paramserver.model.spec import Mode
from paramserver.server.catalogue.commands import ClaimRank, CreateModel, ExpireLease, ReleaseRank
from paramserver.server.catalogue.sessions import CommandResult
from tests.unit.server.catalogue.machine_helpers import Driver, spec


def test_view_drops_departed_ranks_and_adds_returning_ones() -> None:
    """An expiry and a release each remove a rank from the view. A new claim adds the rank back with a higher lease
    epoch.
    """
    driver = Driver()
    session = driver.session("anna")
    elastic = replace(spec(ranks=3), mode=Mode.ELASTIC)
    model = driver.client("anna", session, CreateModel(elastic)).value

    def claim(rank: int) -> CommandResult:
        return driver.client("anna", session, ClaimRank(model, 1, rank))

    def view() -> tuple[int, tuple[int, ...]]:
        now = driver.machine.models[model].view
        return now.number, now.lease_epochs

    claim(0)
    claim(2)
    assert view() == (3, (1, 0, 1))
    driver.server(ExpireLease(model, 0, 1))
    assert view() == (4, (0, 0, 1))
    driver.client("anna", session, ReleaseRank(model, 2, 1))
    assert view() == (5, (0, 0, 0))
    assert claim(0).value == 2, "epochs must not be reused"
    assert view() == (6, (2, 0, 0))

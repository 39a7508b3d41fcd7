"""Tests that a data connection (lane) fault counts only if the server confirms that it had an effect."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from paramserver.lab.chaos.faults import all_kinds
from paramserver.lab.chaos.scene import Draw
from paramserver.processes.errors import DeadlinePassed

DRAW = Draw(0, {"mb_per_s": 0.02})
pytestmark = pytest.mark.parametrize("kind", ["lane_cut", "lane_one_way", "lane_trickle"])


def scene_with(lanes: int, struck: int) -> Mock:
    """Return a mock scene whose leader has `lanes` data connections, of which the fault affects `struck`."""

    def until(condition: Callable[[], int | None], what: str, _timeout_s: float) -> int:
        if (value := condition()) is None:
            raise DeadlinePassed(what, "")
        return value

    scene = Mock(until=until, leader=lambda _draw: (1, 2))
    scene.cluster.faults(2).lanes.return_value = lanes
    scene.cluster.faults(2).state().lanes_struck = struck
    return scene


@pytest.mark.parametrize(("lanes", "message"), [(0, "to have a data connection"), (4, "to affect a data connection")])
def test_fault_that_affects_no_connection_fails(kind: str, lanes: int, message: str) -> None:
    with pytest.raises(DeadlinePassed, match=message):
        next(all_kinds()[kind].inject(scene_with(lanes, 0), DRAW))


def test_fault_reports_affected_connections_and_heals(kind: str) -> None:
    scene = scene_with(4, 3)
    assert list(all_kinds()[kind].inject(scene, DRAW)) == ["node 2, leads group 1: from workers"]
    scene.note.assert_called_once_with("3 of 4 data connections were affected")
    scene.cluster.faults(2).heal.assert_called_once_with()

"""A fault of lanes counts only when the server says that it struck."""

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
    def until(condition: Callable[[], int | None], what: str, _timeout_s: float) -> int:
        if (found := condition()) is None:
            raise DeadlinePassed(what, "")
        return found

    scene = Mock(until=until, leader=lambda _draw: (1, 2))
    scene.cluster.faults(2).lanes.return_value = lanes
    scene.cluster.faults(2).state().lanes_struck = struck
    return scene


@pytest.mark.parametrize(("lanes", "said"), [(0, "to have a data connection"), (4, "to affect a data connection")])
def test_one_that_strikes_nothing_fails(kind: str, lanes: int, said: str) -> None:
    with pytest.raises(DeadlinePassed, match=said):
        next(all_kinds()[kind].inject(scene_with(lanes, 0), DRAW))


def test_one_that_struck_says_so_and_is_healed(kind: str) -> None:
    scene = scene_with(4, 3)
    assert list(all_kinds()[kind].inject(scene, DRAW)) == ["node 2, leads group 1: from workers"]
    scene.note.assert_called_once_with("3 of 4 data connections were affected")
    scene.cluster.faults(2).heal.assert_called_once_with()

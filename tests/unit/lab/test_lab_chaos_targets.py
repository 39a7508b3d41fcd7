"""Tests that the faults that depend on a majority choose among the replicas of one group."""

import pytest

from paramserver.lab.chaos.scene import Draw, Scene


@pytest.mark.parametrize(("holders", "minority", "majority"), [([6, 2, 7], 1, 2), ([6, 1, 2, 4, 7], 2, 3)])
def test_a_minority_includes_the_leader_and_a_majority_is_the_smallest(holders, minority, majority):
    """The cluster has seven servers, and node 6 leads the group."""

    class OfSeven(Scene):
        def members(self):
            return list(range(1, 8))

        def groups(self):
            return (1,)

        def holders(self, group):
            return holders

    scene = OfSeven(None, None)
    for draw in (Draw(seed, {}) for seed in range(20)):
        _, few = scene.minority(draw)
        assert few[0] == 6
        assert len(few) == len(set(few) & set(holders)) == minority
        assert len(scene.majority(draw)) == len(set(scene.majority(draw)) & set(holders)) == majority

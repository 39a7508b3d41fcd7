"""Commands that wait for a lagging follower (C9 bounded-lag). `test_simulation_saturation.py` covers whole jobs."""

import pytest

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.interface import APPLY_THREAD, Committed, Unknown
from paramserver.consensus.runtime.policies.periods import Periods
from paramserver.consensus.transport.fitness import State
from tests.unit.consensus.runtime.cluster import Cluster


def lagging(part="disk", **options):
    """Stop one follower's disk or apply thread, and propose twelve commands. Also return their lists of outcomes."""
    cluster = Cluster(options=RuntimeOptions(burst_bytes=8000, applying_bytes_max=32_000, **options))
    leader, follower = cluster.leader(), cluster.followers()[0]
    follower.writer.held = part == "disk"
    follower.threads.held = {part}
    outcomes = []
    for number in range(12):
        outcomes.append(cluster.propose(bytes([number]) * 4000, leader))
        cluster.run(100)
    return cluster, leader, follower, outcomes


@pytest.mark.parametrize("part", ["disk", APPLY_THREAD])
def test_commands_wait_for_a_follower_and_keep_their_order(part):
    cluster, _, follower, outcomes = lagging(part)
    assert not outcomes[-1]
    follower.writer.held, follower.threads.held = False, set()
    cluster.run(1000)
    assert [command[0] for command in follower.machine.commands] == list(range(12))


def test_the_slowdown_limit_may_be_a_fraction():
    assert RuntimeOptions(slowdown_max=2.5).validate() == []
    assert RuntimeOptions(slowdown_max=0.5).validate() == ["slowdown_max must be a number of at least 1, not 0.5"]


def test_stuck_follower_is_left_behind():
    cluster, leader, follower, outcomes = lagging()
    cluster.run(Periods(cluster.options.judge_ms).stuck_ms)
    assert isinstance(outcomes[-1][0], Committed)
    assert leader.runtime.fitness.verdict_of(follower.runtime.node).state in (State.STUCK, State.UNFIT)


def test_slowdown_of_one_never_waits():
    assert all(lagging(slowdown_max=1)[3])


def test_urgent_command_takes_the_delayed_commands_along():
    cluster, leader, _, _ = lagging()
    leader.handle.propose(b"\x0c", crc32c(b"\x0c"), lambda _: None, urgent=True)
    cluster.quiet()
    assert [command[0] for command in leader.machine.commands] == list(range(13))


def test_delayed_commands_get_one_outcome_when_the_leader_stops():
    _, leader, _, outcomes = lagging()
    leader.runtime.stop()
    assert [len(one) for one in outcomes] == [1] * 12
    assert isinstance(outcomes[-1][0], Unknown)

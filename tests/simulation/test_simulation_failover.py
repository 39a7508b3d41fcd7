"""A killed leader is replaced by one election that waits for no timeout (C2 closed-connection)."""

import pytest

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS
from tests.simulation.single_fault import TIMEOUT_MS, prepare

BUSY = Profile(delay_us=(1 * MS, 25 * MS), sync_us=(1 * MS, 25 * MS))
"""Messages and syncs take about as long as the delays between the followers' campaigns, so that campaigns overlap."""
KILLS = 10
DOWN_MS = 900
PERIOD_MS = 1600


def failovers(seed: int, nodes: int) -> list[tuple[int, int]]:
    """For each kill: the number of leaders that followed, and the milliseconds from the moment when the last follower
    noticed the kill until the last of those leaders was elected."""
    run = prepare(seed=seed, nodes=nodes, profile=BUSY, load_ms=(KILLS + 1) * PERIOD_MS, clients=1)
    network, noticed_ms = run.cluster.network, list[int]()
    notice = network.notice

    def record(node: NodeId, peer: NodeId, *, closed: bool) -> None:
        if closed:
            noticed_ms.append(run.now_ms)
        notice(node, peer, closed=closed)

    def kill() -> None:
        victim = run.leader()
        victim.kill("killed")
        run.at(run.now_ms + DOWN_MS, victim.start)

    network.notice = record
    kills_ms = [number * PERIOD_MS for number in range(1, KILLS + 1)]
    for at_ms in kills_ms:
        run.at(at_ms, kill)
    run.watch(run.check_leaders, 2)
    run.cluster.run().raise_if_failed()
    outcomes = []
    for at_ms in kills_ms:
        elections = run.elections(at_ms, at_ms + DOWN_MS)
        last_notice_ms = max(ms for ms in noticed_ms if ms < at_ms + DOWN_MS)
        outcomes.append((len(elections), elections[-1][0] - last_notice_ms))
    return outcomes


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 20))])
def test_overlapping_campaigns_wait_for_no_timeout(seed: int, nodes: int) -> None:
    """The leader is killed ten times. Each failover takes less than an election timeout, and with three nodes it
    elects exactly one leader.
    """
    outcomes = failovers(seed, nodes)
    assert max(ms for _, ms in outcomes) < TIMEOUT_MS, outcomes
    assert nodes > 3 or {leaders for leaders, _ in outcomes} == {1}, outcomes

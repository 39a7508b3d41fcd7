"""Members that come and go at random, with everything that test_core_random.py does to messages, disks and lives.

Disks of a minority forget what was durable on them (W7 forgetful-replicas).

Replicas are added as learners, promoted, removed, replaced, the leader among them; leadership is handed over too.
The safety properties hold after every event, and what is first committed is durable on a quorum of the configuration in
force then. A failing seed replays exactly.
"""

import pytest

from paramserver.consensus.core.configuration import members_of
from paramserver.consensus.core.interface import Role
from tests.unit.consensus.core.random_membership import Churn


@pytest.mark.parametrize("block", range(10))
def test_members_that_come_and_go_break_no_promise(block: int) -> None:
    for seed in range(block * 20, block * 20 + 20):
        churn = Churn(seed, 1 + seed % 5)
        for _ in range(1000):
            churn.event()
        leader = churn.heal()
        end = leader.core.status()
        assert end.configuration is not None
        assert end.commit_index == end.last_index, f"seed {seed}"
        assert not end.configuration.outgoing, f"seed {seed}"
        for replica, host in churn.hosts.items():
            status = host.core.status()
            if replica in members_of(end.configuration):
                assert not status.forgetful, f"seed {seed}, replica {replica}"
                assert (status.last_index, status.commit_index, status.configuration) == (
                    end.last_index,
                    end.commit_index,
                    end.configuration,
                ), f"seed {seed}, replica {replica}"
            else:
                assert status.role is not Role.LEADER, f"seed {seed}, replica {replica}"


def test_the_churn_reaches_what_it_should() -> None:
    done: dict[str, int] = {}
    removed = 0
    for seed in range(6):
        churn = Churn(seed, 3)
        for _ in range(5000):
            churn.event()
        for kind, count in churn.changes.items():
            done[kind] = done.get(kind, 0) + count
        removed += len(churn.hosts) - len(churn.active)
    assert {"add", "promote", "remove", "replace", "drop", "refused", "damage"} <= set(done), done
    assert removed >= 6

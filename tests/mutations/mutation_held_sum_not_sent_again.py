"""A rank treats a held sum as durable: within one view, it does not send that block to a new leader."""

import pytest

from paramserver.worker.push.rank_streams import RankStreams
from paramserver.worker.push.shard_push import ShardPush

NAME = "held_sum_not_sent_again"
HAZARD = "35: a step is lost with a leader that is killed between sum and apply (S15)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_a_leader_killed_between_sum_and_apply_loses_nothing",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    hello, run_from = RankStreams.hello, ShardPush.run_from

    def forgets_older_views(self, group):
        push = self.pushers[group].push
        if push is not None and push._contributions.control._view < self._lease.view:
            push._contributions.control._sums.clear()
        return hello(self, group)

    def skips_held(self, cursor, bytes_max):
        while (found := run_from(self, cursor, 0)) is not None and found[0].block in self._contributions.control._sums:
            cursor = found[2]
        return found

    monkeypatch.setattr(RankStreams, "hello", forgets_older_views)
    monkeypatch.setattr(ShardPush, "run_from", skips_held)

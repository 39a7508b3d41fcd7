"""A worker that joins, leaves or returns does not end the streams of other ranks (S8 views).

The runs have the usual faults, and compare every update with a NumPy reference.
"""

from collections import Counter
from dataclasses import replace

import pytest

from paramserver.common.errors import Reason
from paramserver.lab.simulation.campaign import COUNTING, ELASTIC, RECIPE, SYSTEM, TABLES, run_one
from paramserver.server.shard.leader.admission import ModelPushes
from paramserver.server.shard.leader.streams import StreamState
from paramserver.worker.push.rank_streams import RankStreams
from tests.simulation.seeds import run_until

CASES = {
    SYSTEM: ("kept", "sums carried over"),
    RECIPE: ("kept", "rewound", "sums carried over"),
    ELASTIC: ("kept", "rewound"),
    COUNTING: ("kept", "rewound"),
    TABLES: ("kept", "rewound"),
}


def watch(monkeypatch):
    """Return a counter of what view changes do to streams whose lease did not change."""
    counts, views = Counter(), {}
    changed, resolve = ModelPushes.changed, RankStreams.resolve

    def counting(self):
        streams = list(self.streams.values())
        changed(self)
        view = views[self.info.create.model, self.info.view.number] = self.info.view
        for stream in streams:
            if view.lease_epochs[stream.rank] == stream.hello.lease_epoch:
                counts["ended" if stream.state is StreamState.ENDED else "rewound" if stream.rewinding else "kept"] += 1
        counts["sums carried over"] += sum(block_sum.carried for block_sum in getattr(self, "_sums", ()) if block_sum)

    async def resolving(self, hello, rejection):
        if rejection.reason is Reason.VIEW_CHANGED:
            counts["ended"] += views[hello.model, rejection.view].lease_epochs[hello.rank] == hello.lease_epoch
        return await resolve(self, hello, rejection)

    monkeypatch.setattr(ModelPushes, "changed", counting)
    monkeypatch.setattr(RankStreams, "resolve", resolving)
    return counts


@pytest.mark.rotating(2)
@pytest.mark.parametrize("kind", CASES)
def test_a_new_view_ends_only_the_streams_of_changed_leases(kind, monkeypatch):
    """In five kinds of simulation, a view change keeps or rewinds every stream whose lease is unchanged."""
    counts = watch(monkeypatch)

    def run(seed):
        report = run_one(seed, kind=kind)
        assert counts["ended"] == 0
        return replace(report, counts=counts)

    run_until(run, *CASES[kind])

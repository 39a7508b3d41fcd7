"""A simulated leader gives up leadership when its disk stalls (bug: stalled_leader_stays)."""

import pytest

from paramserver.consensus.core.interface import Role
from paramserver.consensus.core.raft import RaftCore
from paramserver.consensus.simulation.faults import Fault, FaultKind
from paramserver.consensus.simulation.run import run_seed


def test_leader_with_stalled_disk_is_notified_and_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader's disk lags by 2.5 s. The core is notified when the stall begins and ends, and a new term starts."""
    notifications: list[tuple[bool, bool]] = []
    """One (stalled, still leader afterwards) tuple per notification."""
    storage = RaftCore.storage

    def record(self: RaftCore, *, stalled: bool) -> None:
        storage(self, stalled=stalled)
        notifications.append((stalled, self.status().role is Role.LEADER))

    monkeypatch.setattr(RaftCore, "storage", record)
    plan = [Fault(at_ms=2000, kind=FaultKind.SLOW_DISK, leader_of=1, amount=2500, for_ms=4000)]
    for seed in range(3):
        notifications.clear()
        report = run_seed(seed, plan=plan, size=(3, 1, 3))
        report.raise_if_failed()
        assert any(stalled for stalled, _ in notifications), f"seed {seed}: the stall was not detected"
        assert not all(stalled for stalled, _ in notifications), f"seed {seed}: the stall never ended"
        assert report.terms >= 2, f"seed {seed}: the stalled leader stayed"

"""Leases expire by the clock of the metadata group's leader, and only while that node leads.

(I4 leases-end-by-command, bug: leader_without_quorum_goes_on)
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import Sgd
from paramserver.server.catalogue.commands import ExpireLease
from paramserver.server.catalogue.ranks.leases import LeaseClock, LeaseKey
from paramserver.server.catalogue.state import InitializationLease, Lease, ModelRecord, ShardRecord
from paramserver.wire.protos import RankView

SPEC = ModelSpec("m", (TensorSpec("w", (4,)),), Sgd(0.1), 2)
BARE = ModelRecord(
    model=1,
    generation=1,
    spec=SPEC,
    shards=(ShardRecord(1, 0, 1),),
    placement_epoch=1,
    view=RankView(2, 0, (1, 0)),
    leases=(Lease(), Lease()),
)
HELD = {1: replace(BARE, leases=(Lease(1, 7, held=True), Lease()))}
INITIALIZING = {1: replace(BARE, initialization=InitializationLease(epoch=3, session=7))}


@pytest.fixture
def clock() -> LeaseClock:
    return LeaseClock(1000)


def test_unrenewed_lease_expires_one_period_after_election(clock: LeaseClock) -> None:
    clock.leading(HELD, 5000)
    assert clock.due(HELD, 5999) == []
    assert clock.due(HELD, 6000) == [ExpireLease(1, 0, 1)]


def test_renewal_restarts_the_lease_period(clock: LeaseClock) -> None:
    clock.leading(HELD, 0)
    clock.renewed(LeaseKey(1, 0, 1), 900)
    assert clock.due(HELD, 1899) == []
    assert clock.ends_in_ms(LeaseKey(1, 0, 1), 1000) == 900
    assert clock.due(HELD, 1900) == [ExpireLease(1, 0, 1)]


def test_renewal_with_an_old_epoch_is_ignored(clock: LeaseClock) -> None:
    later = {1: replace(BARE, leases=(Lease(2, 8, held=True), Lease()))}
    clock.leading(later, 0)
    clock.renewed(LeaseKey(1, 0, 1), 900)
    assert clock.due(later, 1000) == [ExpireLease(1, 0, 2)]


def test_new_lease_starts_when_the_leader_first_sees_it(clock: LeaseClock) -> None:
    clock.leading({1: BARE}, 0)
    assert clock.due({1: BARE}, 5000) == []
    assert clock.due(HELD, 5200) == []
    assert clock.due(HELD, 6200) == [ExpireLease(1, 0, 1)]


def test_no_lease_expires_on_a_non_leader(clock: LeaseClock) -> None:
    assert clock.due(HELD, 10**9) == []
    clock.leading(HELD, 0)
    clock.deposed()
    clock.renewed(LeaseKey(1, 0, 1), 10)
    assert clock.due(HELD, 10**9) == []


def test_new_leader_grants_a_full_lease_period(clock: LeaseClock) -> None:
    clock.leading(HELD, 0)
    clock.deposed()
    clock.leading(HELD, 990)
    assert clock.due(HELD, 1989) == []


def test_initialization_lease_expires_unless_the_model_is_open(clock: LeaseClock) -> None:
    clock.leading(INITIALIZING, 0)
    assert clock.due(INITIALIZING, 1000) == [ExpireLease(1, 0, 3, initialization=True)]
    assert clock.due({1: replace(INITIALIZING[1], open=True)}, 1000) == []

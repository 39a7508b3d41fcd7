"""A sample model that trains in rounds, and builders for its rosters (the member lists of rounds)."""

from __future__ import annotations

from paramserver.model.spec import Mode, ModelSpec, TensorSpec
from paramserver.numerics.optimizers import Sgd
from paramserver.server.catalogue.commands import SetRoster
from paramserver.server.catalogue.rounds.rosters import set_roster
from paramserver.server.catalogue.state import Lease, Member, ModelRecord, ShardRecord
from paramserver.wire.protos import RankView

SPEC = ModelSpec(
    "m", (TensorSpec("w", (4,)),), Sgd(0.1), 4, mode=Mode.ROUNDS, min_workers=2, grace_ms=1000, block_bytes=4096
)
MODEL = ModelRecord(
    model=1,
    generation=1,
    spec=SPEC,
    shards=(ShardRecord(1, 0, 1),),
    placement_epoch=1,
    view=RankView(1, 0, (0,) * 4),
    leases=(Lease(1, 7, held=True), Lease(1, 8, held=True), Lease(3, 9, held=True), Lease()),
)


def member(rank: int, weight: int = 50) -> Member:
    return Member(rank, MODEL.leases[rank].epoch, weight)


def roster(*members: Member, round_: int = 0, view: int = 1) -> SetRoster:
    return SetRoster(1, 1, view, round_, members)


def after(model: ModelRecord, command: SetRoster) -> ModelRecord:
    """Apply a roster command that must succeed, and return the updated model."""
    changed, result = set_roster(model, command)
    assert result.ok, result
    return changed

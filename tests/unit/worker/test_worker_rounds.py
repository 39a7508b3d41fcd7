"""Tests a member of a round that times out or loses its rank while contributing (E6 late-members).

The metadata group and the data groups are scripted mocks.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest

from paramserver.model.spec import Mode, ModelSpec, TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.wire.frames import PushKind
from paramserver.wire.protos import RankView
from paramserver.worker.cluster.catalogue import (
    Description,
    RankGrant,
    RankHolder,
    Round,
    RoundMember,
    RoundStatus,
    ShardLocation,
)
from paramserver.worker.push import rank_streams
from paramserver.worker.push.rounds import MemberEngine, RoundOutcome
from paramserver.worker.reader import Reader
from paramserver.worker.transport.refusals import LeaseGone
from paramserver.worker.types.tensors import Tensors

SPEC = ModelSpec("m", (TensorSpec("w", (9,)),), sgd(1.0), 2, mode=Mode.ROUNDS, min_workers=1, grace_ms=0)
MODEL = Description(1, 1, SPEC, (ShardLocation(1, 0, 1),), 1, RankView(1, 0, (0, 0)), True, ())


@dataclass
class Group0:
    """A mock metadata group. `epochs` holds each rank's lease epoch, and any other epoch raises LeaseGone."""

    view: RankView = MODEL.view
    epochs: list[int] = field(default_factory=lambda: [0, 0])
    taken: set[int] = field(default_factory=set)
    """Ranks that other workers hold."""
    listed: list[Round] = field(default_factory=list)
    answers: bool = True
    problem: str = ""
    choosing_rank: asyncio.Lock = field(default_factory=asyncio.Lock)
    chosen_ranks: set[tuple[int, int]] = field(default_factory=set)

    async def describe_again(self, model: Description) -> Any:
        ranks = tuple(RankHolder(rank, epoch, rank in self.taken, 7) for rank, epoch in enumerate(self.epochs))
        return Description(1, 1, SPEC, model.shards, 1, self.view, True, ranks)

    async def claim_rank(self, model: Description, rank: int) -> RankGrant:
        self.epochs[rank] += 1
        return RankGrant(self.epochs[rank], self.view, 0, 100_000)

    async def ready(self, model: Description, *, rank: int, lease_epoch: int, **_: Any) -> RoundStatus:
        if self.epochs[rank] != lease_epoch:
            raise LeaseGone("the lease has ended")
        return RoundStatus(self.view, (), 0)

    async def rounds(self, model: Description, after_view: int) -> list[Round]:
        if not self.answers:
            await asyncio.Event().wait()
        return [listed for listed in self.listed if listed.view > after_view]


class Pusher:
    """A mock pusher whose group accepts pushes and never responds."""

    answering = "a leader"

    def __init__(self, *_: Any, **__: Any) -> None: ...

    def start(self) -> None: ...

    def submit(self, push: Any, here: bool) -> None: ...

    async def close(self) -> None: ...


class Member(MemberEngine):
    newest = 0

    async def pull_newest(self, tensors: Tensors, least: int = 0) -> int:
        self.step = tensors.version = self.newest
        return self.newest


@pytest.fixture
def group0(monkeypatch: pytest.MonkeyPatch) -> Group0:
    monkeypatch.setattr(rank_streams, "GroupPusher", Pusher)
    return Group0()


def member_of(group0: Any) -> Member:
    unused: Any = None
    return Member(Reader(network=unused, cluster=unused, routes=unused, watchers=unused, catalogue=group0, model=MODEL))


async def contribute(member: Member, within_s: float) -> RoundOutcome:
    async with asyncio.timeout(within_s):
        return await member.contribute(PushKind.GRADIENT, np.zeros(9, np.float32), 5, Tensors(member.layout))


def roster(round_: int, number: int, *epochs: int) -> RankView:
    return RankView(number, round_, epochs, tuple(5 * (epoch > 0) for epoch in epochs))


def test_retried_contribution_learns_that_the_first_attempt_counted(group0: Group0) -> None:
    """The first attempt times out but is included in round 0. The retry must report that, or the worker would
    contribute the same steps twice.
    """

    async def run() -> RoundOutcome:
        member = member_of(group0)
        await member.join()
        group0.view = roster(0, 2, 1, 0)
        with pytest.raises(TimeoutError):
            await contribute(member, 0.05)
        group0.listed = [Round(number, number + 2, (RoundMember(0, 5, 36),), ()) for number in range(9)]
        group0.view, member.newest = roster(8, 10, 1, 0), 9
        return await contribute(member, 10)

    assert asyncio.run(run()) == RoundOutcome(9, True, {0: 5})


def test_timed_out_contribution_stays_in_its_round(group0: Group0) -> None:
    """Newer weights arrive before the call times out. The member stays at round 0, because its caller never saw
    them.
    """

    async def run() -> int:
        member = member_of(group0)
        await member.join()
        group0.view, group0.answers, member.newest = roster(3, 5, 0, 1), False, 4
        with pytest.raises(TimeoutError):
            await contribute(member, 0.05)
        return member.step

    assert asyncio.run(run()) == 0, "the round must not advance"


def test_member_that_loses_its_rank_while_pushing_takes_another(
    group0: Group0, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another worker takes rank 0 during the push. The contribution does not count, and the member continues as rank
    1.
    """

    async def run() -> tuple[RoundOutcome, int | None]:
        member = member_of(group0)
        await member.join()
        group0.view = roster(0, 2, 1, 0)

        def stall(*_: Any, **__: Any) -> None:
            """Simulate a stall that outlasts the lease."""
            group0.epochs[0], group0.taken, member.newest = 2, {0}, 1

        monkeypatch.setattr(Pusher, "submit", stall)
        return await contribute(member, 10), member.rank

    assert asyncio.run(run()) == (RoundOutcome(1, False, {}), 1)

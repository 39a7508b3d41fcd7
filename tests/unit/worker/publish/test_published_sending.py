"""What a publisher makes of weights before it sends them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from paramserver import errors
from paramserver.model.spec import NonFinite
from paramserver.model.versions import may_be_published, part_name
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.publish.contents import Packed, packed
from paramserver.worker.publish.parts import PartPublishing, listing
from paramserver.worker.publish.publisher import Publisher
from paramserver.worker.publish.publishing import Published, Publishing, Retention
from paramserver.worker.transport.refusals import LeaseGone


def part(*shape: int) -> PublishedVersion:
    made = packed({"w": np.ones(shape)}, None, NonFinite.REJECT)
    return PublishedVersion(1, 1, made.named, made.layout, 1, made.size, 0, 0)


def test_a_name_that_a_version_could_have_is_refused() -> None:
    client: Any = None
    for name in ("policy@7", "policy@", "policy@partly"):
        with pytest.raises(errors.InvalidArgument, match="use a name without '@'"):
            Publisher(client, name)
    assert may_be_published(part_name("policy", 12)), "a backup is restored so"


def test_another_layout_of_one_part_is_another_layout_of_the_whole() -> None:
    """Readers see that by the epoch."""
    before, same, after = (listing([part(3), part(*shape)]).layout for shape in ((2, 2), (2, 2), (4,)))
    assert before == same
    assert before != after


class Lease:
    """`taken`: another publisher has it."""

    def __init__(self, taken: bool = False) -> None:
        self.lease_epoch = 1
        self._taken = taken

    async def reclaim(self, lease_epoch: int) -> None:
        assert lease_epoch == self.lease_epoch
        if self._taken:
            raise errors.RankTaken("rank 0 is taken", holder="berta")
        self.lease_epoch += 1


async def aside(function: Callable[[], Any]) -> Any:
    return function()


class Sending(Publishing):
    """Notes under which lease each version was sent, and above which one. `ended`: leases that are over."""

    def __init__(self, lease: Lease, ended: set[int]) -> None:
        self.kept: tuple[PublishedVersion, ...] = ()
        catalogue = SimpleNamespace(describe_again=self._describe)
        to: Any = SimpleNamespace(aside=aside, catalogue=catalogue)
        super().__init__(to, "w", Retention())
        self._lease, self._model = lease, None  # type: ignore[assignment]
        self.sent: list[tuple[int, int, int]] = []
        self.ended = ended
        self.went_back = 0

    async def _describe(self, _: object) -> Any:
        return SimpleNamespace(published=self.kept, rollbacks=self.went_back)

    async def _send(
        self, contents: Packed, version: int, _: int, published: tuple[PublishedVersion, ...], lease_epoch: int
    ) -> tuple[PublishedVersion, ...]:
        if lease_epoch in self.ended:
            raise LeaseGone("it is over")
        self.sent.append((lease_epoch, version, published[-1].version if published else 0))
        self.kept = (*published, PublishedVersion(1, version, contents.named, contents.layout, 1, contents.size, 0, 0))
        return self.kept

    async def value(self, value: float, version: int) -> Published:
        return await self.publish(lambda last: packed({"w": np.full(3, value)}, None, NonFinite.REJECT, last), version)


def test_refused_weights_leave_what_the_next_difference_is_made_from() -> None:
    async def story() -> None:
        publishing = Sending(Lease(), set())
        await publishing.value(1, 1)
        last = publishing._last
        with pytest.raises(errors.NonFinite):
            await publishing.value(np.nan, 2)
        assert publishing._last is last is not None

    asyncio.run(story())


def test_a_publisher_that_stood_still_goes_on_if_nobody_has_its_place() -> None:
    async def story() -> None:
        publishing = Sending(Lease(), {1})
        assert (await publishing.value(1, 1)).version == 1
        assert publishing.sent == [(2, 1, 0)]
        replaced = Sending(Lease(taken=True), {1})
        with pytest.raises(errors.RankTaken, match="another publisher has taken over 'w'"):
            await replaced.value(1, 1)
        assert not replaced.sent

    asyncio.run(story())


def test_a_lease_that_was_taken_again_says_nothing_of_what_others_published_meanwhile() -> None:
    """Otherwise a difference from the own last version would be taken for one from theirs."""

    async def story() -> None:
        publishing = Sending(Lease(), set())
        await publishing.value(1, 1)
        publishing.kept += (replace(part(3), version=2),)
        await publishing._lease.reclaim(1)
        await publishing.value(3, 3)
        assert publishing.sent == [(1, 1, 0), (2, 3, 2)]

    asyncio.run(story())


def test_who_missed_a_rollback_is_refused_before_anything_is_sent() -> None:
    """Its lease had ended with the rollback, and it has taken it again."""

    async def story() -> None:
        publishing = Sending(Lease(), set())
        await publishing.value(1, 1)
        publishing.went_back = 1
        await publishing._lease.reclaim(1)
        with pytest.raises(errors.FailedPrecondition, match=r"rolled back to version 1 .* call rollback\(to=1\)"):
            await publishing.value(3, 3)
        assert publishing.sent == [(1, 1, 0)]

    asyncio.run(story())


def test_who_cannot_publish_the_whole_lets_go_of_its_part() -> None:
    async def story() -> None:
        done = []

        class Own:
            async def open(self) -> None:
                done.append("open")

            async def close(self) -> None:
                done.append("close")

        class Whole:
            async def open(self) -> None:
                raise errors.RankTaken("it is published by another client")

        to: Any = SimpleNamespace()
        parts = PartPublishing(to, "w", Retention(), 0, 2)
        parts._own, parts._whole = Own(), Whole()  # type: ignore[assignment]
        with pytest.raises(errors.RankTaken):
            await parts.open()
        assert done == ["open", "close"]

    asyncio.run(story())

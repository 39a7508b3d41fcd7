"""Tests a publisher's name validation, layouts and lease handling, using mock servers."""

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
    result = packed({"w": np.ones(shape)}, None, NonFinite.REJECT)
    return PublishedVersion(1, 1, result.named, result.layout, 1, result.size, 0, 0)


def test_name_containing_an_at_sign_is_rejected() -> None:
    """Such names could collide with stored versions. The name of a part is still allowed."""
    client: Any = None
    for name in ("policy@7", "policy@", "policy@partly"):
        with pytest.raises(errors.InvalidArgument, match="use a name without '@'"):
            Publisher(client, name)
    assert may_be_published(part_name("policy", 12)), "restoring a backup publishes under part names"


def test_changing_one_part_layout_changes_the_combined_layout() -> None:
    """One of two parts is reshaped. The combined layout must change, so that readers see a new epoch."""
    before, same, after = (listing([part(3), part(*shape)]).layout for shape in ((2, 2), (2, 2), (4,)))
    assert before == same
    assert before != after


class Lease:
    """A mock lease. If `taken` is true, another publisher holds it and reclaiming fails."""

    def __init__(self, taken: bool = False) -> None:
        self.lease_epoch = 1
        self._taken = taken

    async def reclaim(self, lease_epoch: int) -> None:
        assert lease_epoch == self.lease_epoch
        if self._taken:
            raise errors.RankTaken("rank 0 is taken", holder="berta")
        self.lease_epoch += 1


async def fake_to_thread(function: Callable[[], Any]) -> Any:
    return function()


class Sending(Publishing):
    """Records (lease epoch, version, previous version) for each send. `ended` holds the expired lease epochs."""

    def __init__(self, lease: Lease, ended: set[int]) -> None:
        self.kept: tuple[PublishedVersion, ...] = ()
        catalogue = SimpleNamespace(describe_again=self._describe)
        to: Any = SimpleNamespace(aside=fake_to_thread, catalogue=catalogue)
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


def test_rejected_weights_keep_the_delta_base() -> None:
    """Publishing NaN raises NonFinite. The previous version remains the base for the next delta."""

    async def scenario() -> None:
        publishing = Sending(Lease(), set())
        await publishing.value(1, 1)
        last = publishing._last
        with pytest.raises(errors.NonFinite):
            await publishing.value(np.nan, 2)
        assert publishing._last is last is not None

    asyncio.run(scenario())


def test_publisher_resumes_after_lease_expiry_unless_replaced() -> None:
    """The publisher reclaims its expired lease and sends. If another publisher holds the lease, it raises RankTaken
    and sends nothing.
    """

    async def scenario() -> None:
        publishing = Sending(Lease(), {1})
        assert (await publishing.value(1, 1)).version == 1
        assert publishing.sent == [(2, 1, 0)]
        replaced = Sending(Lease(taken=True), {1})
        with pytest.raises(errors.RankTaken, match="another publisher has taken over 'w'"):
            await replaced.value(1, 1)
        assert not replaced.sent

    asyncio.run(scenario())


def test_publisher_reloads_the_version_list_after_reclaiming_its_lease() -> None:
    """Another publisher added version 2 in the meantime. Version 3 must follow version 2, or its delta would use the
    wrong base.
    """

    async def scenario() -> None:
        publishing = Sending(Lease(), set())
        await publishing.value(1, 1)
        publishing.kept += (replace(part(3), version=2),)
        await publishing._lease.reclaim(1)
        await publishing.value(3, 3)
        assert publishing.sent == [(1, 1, 0), (2, 3, 2)]

    asyncio.run(scenario())


def test_publisher_that_missed_a_rollback_sends_nothing() -> None:
    """A rollback ends the lease, and the publisher reclaims it. The next publication raises and asks for a
    `rollback` call.
    """

    async def scenario() -> None:
        publishing = Sending(Lease(), set())
        await publishing.value(1, 1)
        publishing.went_back = 1
        await publishing._lease.reclaim(1)
        with pytest.raises(errors.FailedPrecondition, match=r"rolled back to version 1 .* call rollback\(to=1\)"):
            await publishing.value(3, 3)
        assert publishing.sent == [(1, 1, 0)]

    asyncio.run(scenario())


def test_part_is_released_if_claiming_the_combined_model_fails() -> None:
    """Part 0 opens its own lease, but another client holds the combined model. `open` closes the part and raises
    RankTaken.
    """

    async def scenario() -> None:
        done = []

        class Own:
            async def open(self) -> None:
                done.append("open")

            async def close(self) -> None:
                done.append("close")

        class Combined:
            async def open(self) -> None:
                raise errors.RankTaken("it is published by another client")

        to: Any = SimpleNamespace()
        parts = PartPublishing(to, "w", Retention(), 0, 2)
        parts._own, parts._whole = Own(), Combined()  # type: ignore[assignment]
        with pytest.raises(errors.RankTaken):
            await parts.open()
        assert done == ["open", "close"]

    asyncio.run(scenario())

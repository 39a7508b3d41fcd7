"""How the metadata group manages published versions (P1 whole-versions, P2 never-backwards, P3 one-publisher)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.interface import Outcome
from paramserver.server.catalogue.commands import (
    CommandEnvelope,
    ExpireLease,
    PublishVersion,
    RollBack,
    TakeCut,
    decode,
    encode,
)
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.publishing.versions import _kept, available
from paramserver.server.catalogue.reconciler import ShardReply
from paramserver.server.catalogue.state import ModelRecord, VersionRecord
from paramserver.server.shard.machine.commands import OpenShard
from tests.unit.server.catalogue.leader_helpers import SECRET, World, rejection_of, run
from tests.unit.server.catalogue.logs import in_current_format
from tests.unit.server.catalogue.publishing_helpers import DIGEST, LAYOUT, Publishing

STORED = Path(__file__).parents[3] / "compat" / "catalogue-published.snapshot"


def names(world: World) -> set[str]:
    return {model.spec.name for model in world.machine.models.values()}


def test_versions_only_rise_and_two_are_kept() -> None:
    """Only the newest two versions are retained, and publishing a lower one fails. A layout change or a rollback
    starts a new epoch.
    """

    async def scenario(world: World) -> None:
        publisher = await Publishing(world, world.session).started()
        for version in (3, 5, 9):
            await publisher.publish(version)
        assert publisher.versions() == [(1, 5), (1, 9)]
        assert names(world) == {"p", "p@5", "p@9"}
        late = await publisher.staged(8)
        assert (
            "version 8 of 'p' is not above the newest, 9"
            in (await rejection_of(publisher.publish(8, weights=late))).message
        )
        assert publisher.versions() == [(1, 5), (1, 9)]
        await publisher.publish(10, layout=b"other layout 16b")
        assert publisher.versions() == [(1, 9), (2, 10)]
        await publisher.roll_back(9)
        assert publisher.versions() == [(3, 9)]
        assert "not kept; there are: 9" in (await rejection_of(publisher.roll_back(5))).message
        assert (await publisher.roll_back(9)).published[-1].epoch == 3

    run(scenario)


def test_full_weights_can_be_attached_to_a_delta_version_later() -> None:
    """Version 2 is published as a delta, and its full weights arrive with version 3. Full weights for an evicted
    version are discarded.
    """

    async def scenario(world: World) -> None:
        publisher = await Publishing(world, world.session).started()
        await publisher.publish(1)

        async def publish_delta(version: int, **more: int) -> ModelRecord:
            delta = await publisher.staged(version)
            command = PublishVersion(
                model=publisher.model.model,
                generation=1,
                lease_epoch=publisher.lease_epoch,
                weights=0,
                weights_epoch=0,
                version=version,
                digest=DIGEST,
                layout=LAYOUT,
                size=20_000,
                keep=1,
                delta=delta.model,
                delta_epoch=delta.initialization.epoch,
                delta_size=10,
                keep_deltas=1,
                **more,
            )
            return await world.leader.lifecycle.publish(publisher.caller(), command)

        await publish_delta(2)
        assert names(world) == {"p", "p@1", "p@2"}
        full_weights = await publisher.staged(20)
        record = await publish_delta(
            3, later_whole=full_weights.model, later_epoch=full_weights.initialization.epoch, later_version=2
        )
        assert [(published.version, published.weights > 0, published.delta > 0) for published in record.published] == [
            (2, True, False),
            (3, False, True),
        ]
        assert names(world) == {"p", "p@3", "p@20"}
        gone = await publisher.staged(21)
        await publish_delta(4, later_whole=gone.model, later_epoch=gone.initialization.epoch, later_version=1)
        assert "p@21" not in names(world), "that version is not kept any more"

    run(scenario)


def test_publish_requires_complete_weights_in_every_group() -> None:
    """Publishing fails while a block is missing, and succeeds once all groups are complete."""

    async def scenario(world: World) -> None:
        publisher = await Publishing(world, world.session).started()
        weights = await publisher.staged(1)
        world.respond = lambda group, command: (
            ShardReply(False, message="block 3 has no value")
            if isinstance(command, OpenShard) and command.model == weights.model
            else world.healthy_reply(group, command)
        )
        assert "block 3 has no value" in (await rejection_of(publisher.publish(1, weights=weights))).message
        assert publisher.versions() == []
        world.respond = world.healthy_reply
        await publisher.publish(1, weights=weights)
        assert publisher.versions() == [(1, 1)]

    run(scenario)


def test_publisher_with_expired_lease_is_fenced() -> None:
    """After its lease expires, a publisher can neither publish nor roll back. Its staged upload is deleted when
    another publisher takes over.
    """

    async def scenario(world: World) -> None:
        first = await Publishing(world, world.session).started()
        await first.publish(1)
        weights = await first.staged(2)
        other = Publishing(world, await world.leader.open_session(b"e" * 16, SECRET, "bert"))
        with pytest.raises(Refusal, match="rank 0"):
            await other.started()
        await world.propose(encode(CommandEnvelope(ExpireLease(first.model.model, 0, first.lease_epoch))))
        assert "p@2" in names(world)
        assert (await rejection_of(first.publish(2, weights=weights))).reason is Reason.STALE_LEASE
        await other.started()
        assert names(world) == {"p", "p@1"}
        assert (await rejection_of(first.publish(2, weights=weights))).reason is Reason.NOT_FOUND
        assert (await rejection_of(first.roll_back(1))).reason is Reason.STALE_LEASE
        await other.publish(2)
        assert other.versions() == [(1, 1), (1, 2)]

    run(scenario)


def test_versions_are_snapshotted_and_deleted_with_their_model() -> None:
    """Published and staged versions survive a snapshot. A published version cannot be deleted on its own, but
    deleting the model removes all of them.
    """

    async def scenario(world: World) -> None:
        publisher = await Publishing(world, world.session).started()
        await publisher.publish(1)
        await publisher.staged(2)
        copy = CatalogueMachine((1, 2, 3))
        copy.restore(memoryview(chunk) for chunk in list(world.machine.snapshot()))
        assert copy.models == world.machine.models
        version = world.machine.named("p@1")
        assert version is not None
        lifecycle = world.leader.lifecycle
        refusal = await rejection_of(lifecycle.delete_model(publisher.caller(), version.model, 1, force=True))
        assert "'p@1' is a version of 'p'" in refusal.message
        await lifecycle.delete_model(publisher.caller(), publisher.model.model, 1, force=True)
        assert names(world) == set()

    run(scenario)


def test_version_is_retained_while_a_reader_holds_it() -> None:
    """A held version outlasts three newer ones. The first publication after the hold expires evicts it."""

    async def scenario(world: World) -> None:
        publisher = await Publishing(world, world.session).started()
        await publisher.publish(1)
        for others in range(-4, 0):
            world.leader.holds.hold(others)
        world.leader.holds.hold(world.machine.models[publisher.model.model].published[0].weights)
        for version in (2, 3, 4):
            await publisher.publish(version)
        assert publisher.versions() == [(1, 1), (1, 3), (1, 4)]
        world.leader.holds._until_ms = dict.fromkeys(world.leader.holds._until_ms, 0)  # Expire all holds.
        await publisher.publish(5)
        assert publisher.versions() == [(1, 4), (1, 5)]
        assert names(world) == {"p", "p@4", "p@5"}

    run(scenario)


def test_backup_cut_retains_its_version_despite_concurrent_publishing() -> None:
    """Readers hold six versions, and three more are published during a cut. The cut's version is retained; losing it
    would restart the backup forever.
    """

    async def scenario(world: World) -> None:
        publisher = await Publishing(world, world.session).started()
        for version in range(1, 7):
            await publisher.publish(version)
            world.leader.holds.hold(world.machine.models[publisher.model.model].published[-1].weights)
        later = {version: await publisher.staged(version) for version in range(7, 10)}
        propose = world.leader._propose

        async def answered_late(payload: bytes) -> Outcome:
            outcome = await propose(payload)
            for _ in range(20):
                await asyncio.sleep(0)
            return outcome

        world.leader._propose = answered_late
        cutting = asyncio.create_task(world.leader.backups.commit(TakeCut(world.session, ())))
        await asyncio.sleep(0)
        world.leader._propose = propose
        for version, weights in later.items():
            await publisher.publish(version, weights=weights)
        await cutting
        assert (1, 6) in publisher.versions()

    run(scenario)


def test_stored_snapshot_with_versions_round_trips() -> None:
    """The fixture holds two full versions and the delta between them. It is restored and rewritten byte for byte."""
    copy = CatalogueMachine((1, 2, 3))
    copy.restore(iter([memoryview(STORED.read_bytes())]))
    published = copy.named("p")
    assert published is not None
    assert published.published == (
        VersionRecord(1, 1, DIGEST, LAYOUT, weights=2, size=20_000),
        VersionRecord(1, 2, DIGEST, LAYOUT, weights=4, size=20_000, delta=3, delta_size=40),
    )
    assert b"".join(map(bytes, copy.snapshot())) == in_current_format(STORED)


def test_reader_wait_ends_on_timeout_new_version_or_leader_change() -> None:
    """A long poll returns after its timeout or when version 2 is published. It raises NOT_LEADER if the leader is
    deposed.
    """

    async def scenario(world: World) -> None:
        publisher = await Publishing(world, world.session).started()
        await publisher.publish(1)
        await world.leader.newer_published("p", (1, 1), 1)
        waiting = asyncio.create_task(world.leader.newer_published("p", (1, 1), 2000))
        await asyncio.sleep(0)
        assert not waiting.done()
        await publisher.publish(2)
        await waiting
        waiting = asyncio.create_task(world.leader.newer_published("p", (1, 2), 2000))
        await asyncio.sleep(0)
        world.leader.deposed(2)
        assert (await rejection_of(waiting)).reason is Reason.NOT_LEADER

    run(scenario)


def test_retention_obeys_limits_and_keeps_newest_version_readable() -> None:
    """Count and size limits evict old versions, but never data that the newest one needs (P4 bounded-versions). In
    the results, "w" marks full weights and "d" a delta.
    """
    held = tuple(
        VersionRecord(1, at, DIGEST, LAYOUT, weights=2 * at, size=100, delta=2 * at + 1, delta_size=10)
        for at in range(1, 7)
    )

    def kept(keep: int, deltas: int, size: int = 0, there: tuple[VersionRecord, ...] = held) -> list[str]:
        command = PublishVersion(1, 1, 1, 1, 1, 1, DIGEST, LAYOUT, 1, keep, keep_deltas=deltas, keep_bytes=size)
        return [
            f"{published.version}{'w' * bool(published.weights)}{'d' * bool(published.delta)}"
            for published in _kept(there, command)
        ]

    assert kept(2, 0) == ["5w", "6w"]
    assert kept(1, 3) == ["3", "4d", "5d", "6wd"]
    assert kept(2, 10) == ["1d", "2d", "3d", "4d", "5wd", "6wd"]
    assert kept(2, 10, 125) == ["4", "5d", "6wd"]
    assert kept(2, 10, 1) == ["6w"], "the newest version must be kept"
    resting = (held[0], *(replace(published, weights=0) for published in held[1:5]), held[5])
    assert kept(1, 0, there=resting[:5]) == ["1w", "2d", "3d", "4d", "5d"], "a delta keeps its base"
    assert kept(1, 2, 1, there=resting[:3]) == ["1w", "2d", "3d"]
    alone = (*resting[:5], replace(held[5], delta=0, delta_size=0))
    assert kept(2, 0, there=alone) == ["1w", "2d", "3d", "4d", "5d", "6w"], "two versions stay readable"
    assert kept(1, 10, there=alone) == ["6w"]
    without = (*held[:4], replace(held[4], delta=0, delta_size=0), held[5])
    assert kept(1, 10, there=without) == ["5", "6wd"]
    reading = PublishVersion(1, 1, 1, 1, 1, 1, DIGEST, LAYOUT, 1, 1, held=(4).to_bytes(8, "little"))
    assert [published.version for published in _kept(held, reading)] == [2, 6]
    assert [published.version for published in _kept(held, replace(reading, keep_bytes=150))] == [6]


def test_publish_and_rollback_commands_round_trip() -> None:
    for command in (PublishVersion(1, 2, 3, 4, 5, 6, DIGEST, LAYOUT, 7, 8), RollBack(1, 2, 3, 4)):
        envelope = CommandEnvelope(command, 5, 6, SECRET)
        assert decode(encode(envelope)) == envelope


def test_hold_on_a_delta_retains_a_version_with_full_weights() -> None:
    """A reader holds the delta of version 2, which also has full weights. That version is still available after
    seven newer ones.
    """
    command: Any = SimpleNamespace(keep=1, keep_deltas=2, keep_bytes=0, held=(202).to_bytes(8, "little"))
    kept: tuple[VersionRecord, ...] = (VersionRecord(1, 1, b"", b"", 101, 1000, 0, 0),)
    for version in range(2, 10):
        kept = _kept((*kept, VersionRecord(1, version, b"", b"", 100 + version, 1000, 200 + version, 10)), command)
    assert list(available(kept)) == [2, 9]

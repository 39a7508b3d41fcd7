"""How the metadata group loads models from checkpoints and deletes them (M1 ids-never-reused)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.model.replacement import Replacement
from paramserver.model.spec import TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.server.catalogue.commands import (
    CommandEnvelope,
    CreateModel,
    DeleteModel,
    LoadModel,
    ShardDeleted,
    decode,
    encode,
)
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.reconciler import ShardReply
from paramserver.server.catalogue.state import DeletedModel, ModelRecord, RateStage
from paramserver.server.shard.machine.commands import CheckpointOrigin, CreateShard, DeleteShard, OpenShard, Small
from tests.unit.server.catalogue.leader_helpers import SECRET, SPEC, World, rejection_of, run

FILE = CheckpointOrigin(7, ((3, 0.5), (9, 0.25)))


async def load(world: World, loaded: CheckpointOrigin = FILE) -> ModelRecord:
    return await world.leader.lifecycle.load_model(world.caller(), SPEC, loaded, replacement=Replacement.ANY)


async def open_(world: World, model: ModelRecord) -> ModelRecord:
    epoch = model.initialization.epoch
    return await world.leader.lifecycle.open_model(
        world.caller(), model.model, model.generation, epoch, replacement=Replacement.ANY
    )


async def until(condition: Callable[[], bool]) -> None:
    for _ in range(1000):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError("the condition never became true")


async def open_other_session(world: World) -> int:
    return await world.leader.open_session(b"e" * 16, SECRET, "bert")


def commands_sent(world: World, model: ModelRecord, kind: type) -> list[Small]:
    return [command for _, command in world.sent_commands if isinstance(command, kind) and command.model == model.model]


# --- deletion -------------------------------------------------------------------------------------------------------


def test_delete_returns_after_every_group_drops_its_shard() -> None:
    """Group 3 is slow to delete its shard. The call waits for it, and then no record of the model remains."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        slow = asyncio.Event()
        execute = world.execute

        async def delayed_execute(group: int, command: Small) -> ShardReply:
            if group == 3 and isinstance(command, DeleteShard):
                await slow.wait()
            return await execute(group, command)

        world.leader._leadership.reconciler._execute = delayed_execute  # type: ignore[union-attr]
        deleting = asyncio.create_task(world.leader.lifecycle.delete_model(world.caller(), model.model, 1, force=False))
        await until(lambda: world.machine.leaving.get(model.model) == DeletedModel(model.model, 1, frozenset({3}), "m"))
        assert not deleting.done()
        slow.set()
        await deleting
        assert not world.machine.models
        assert not world.machine.leaving
        assert (
            commands_sent(world, model, DeleteShard)
            == [DeleteShard(model=model.model, generation=1, settled=model.model + 1)] * 3
        )

    run(scenario)


def test_deleted_name_is_reusable_immediately_with_a_new_id() -> None:
    """While the shards are still being deleted, a new model takes the same name and gets a higher ID."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        world.respond = lambda group, command: (
            Refusal(Reason.NOT_READY, "no leader")
            if isinstance(command, DeleteShard)
            else world.healthy_reply(group, command)
        )
        deleting = asyncio.create_task(world.leader.lifecycle.delete_model(world.caller(), model.model, 1, force=False))
        await until(lambda: model.model in world.machine.leaving)
        result = await world.leader.lifecycle.create_model(
            world.caller(), replace(SPEC, tensors=(TensorSpec("other", (5,)),))
        )
        assert result.model > model.model
        assert world.machine.named("m") == result
        world.respond = world.healthy_reply
        await deleting

    run(scenario)


def test_retried_delete_does_not_affect_a_recreated_model() -> None:
    """A retry succeeds and keeps the new model of the same name. A new request for the old ID fails with NOT_FOUND."""

    async def scenario(world: World) -> None:
        model, caller = await world.opened(), world.caller()
        await world.leader.lifecycle.delete_model(caller, model.model, 1, force=False)
        again = await world.opened()
        await world.leader.lifecycle.delete_model(caller, model.model, 1, force=False)
        assert list(world.machine.models) == [again.model]
        gone = await rejection_of(world.leader.lifecycle.delete_model(world.caller(), model.model, 1, force=False))
        assert gone.reason is Reason.NOT_FOUND

    run(scenario)


def test_deleting_a_model_with_held_ranks_requires_force() -> None:
    """Without force, the error names the rank and its holder. With force, the model is deleted."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        await world.leader.claim_rank(world.caller(), model.model, 1, 1)
        refusal = await rejection_of(world.leader.lifecycle.delete_model(world.caller(), model.model, 1, force=False))
        assert (refusal.reason, refusal.code) == (Reason.CONFLICT, "FAILED_PRECONDITION")
        assert "rank 1 of model 'm' is held, by anna" in refusal.message
        await world.leader.lifecycle.delete_model(world.caller(), model.model, 1, force=True)
        gone = await rejection_of(world.leader.claim_rank(world.caller(), model.model, 1, 1))
        assert gone.reason is Reason.NOT_FOUND

    run(scenario)


def test_pending_create_fails_when_the_model_is_deleted() -> None:
    """A model is deleted while its creation waits for the data groups. The creator gets NOT_FOUND."""

    async def scenario(world: World) -> None:
        world.respond = lambda _group, _command: Refusal(Reason.NOT_READY, "no leader")
        creating = asyncio.create_task(world.model())
        await until(lambda: bool(world.machine.models))
        number = next(iter(world.machine.models))
        deleting = asyncio.create_task(world.leader.lifecycle.delete_model(world.caller(), number, 1, force=False))
        refusal = await rejection_of(creating)
        assert refusal.reason is Reason.NOT_FOUND
        world.respond = world.healthy_reply
        await deleting

    run(scenario)


def test_settled_id_stops_at_the_lowest_model_being_created() -> None:
    """A model is deleted while an earlier one is still being created. The delete commands mark only the IDs below
    the earlier model as settled.
    """

    async def scenario(world: World) -> None:
        world.respond = lambda group, command: (
            Refusal(Reason.NOT_READY, "no leader")
            if isinstance(command, CreateShard)
            else world.healthy_reply(group, command)
        )
        creating = asyncio.create_task(world.model())
        await until(lambda: bool(world.machine.models))
        waits = next(iter(world.machine.models))
        world.respond = lambda group, command: (
            Refusal(Reason.NOT_READY, "no leader")
            if isinstance(command, CreateShard) and command.model == waits
            else world.healthy_reply(group, command)
        )
        other = await world.leader.lifecycle.create_model(world.caller(), replace(SPEC, name="other"))
        await world.leader.lifecycle.delete_model(world.caller(), other.model, 1, force=False)
        assert {command.settled for command in commands_sent(world, other, DeleteShard)} == {waits}  # type: ignore[union-attr]
        creating.cancel()

    run(scenario)


# --- loading --------------------------------------------------------------------------------------------------------


def test_load_replaces_previous_generation_only_when_opened() -> None:
    """The name refers to the old model during the load. Opening the new generation switches the name and deletes the
    old shards.
    """

    async def scenario(world: World) -> None:
        before = await world.opened()
        model = await load(world)
        assert (model.generation, model.complete, model.open) == (2, True, False)
        assert world.machine.named("m") == before
        assert [record.model for record in await world.leader.models()] == [before.model]
        opened = await open_(world, model)
        assert world.machine.named("m") == opened
        await until(lambda: not world.machine.leaving)
        assert list(world.machine.models) == [model.model]
        assert len(commands_sent(world, before, DeleteShard)) == len(before.groups)

    run(scenario)


def test_loaded_model_keeps_checkpoint_step_and_learning_rates() -> None:
    """The checkpoint's step and two learning rate changes reach the catalogue and every shard."""

    async def scenario(world: World) -> None:
        model = await open_(world, await load(world))
        assert (model.generation, model.loaded) == (1, FILE)
        assert [(rate.number, rate.step, rate.learning_rate, rate.stage) for rate in model.rates] == [
            (1, 3, 0.5, RateStage.DONE),
            (2, 9, 0.25, RateStage.DONE),
        ]
        assert {command.loaded for command in commands_sent(world, model, CreateShard)} == {FILE}  # type: ignore[union-attr]

    run(scenario)


def test_load_with_different_spec_fails_and_names_the_tensor() -> None:
    """A checkpoint with a 5-element tensor is loaded over a model with 3,072 elements. The error names the tensor
    and both shapes.
    """

    async def scenario(world: World) -> None:
        await world.opened()
        other = replace(SPEC, tensors=(TensorSpec("w", (5,)),))
        refusal = await rejection_of(world.leader.lifecycle.load_model(world.caller(), other, FILE))
        assert refusal.reason is Reason.SPEC_MISMATCH
        assert "'w' of shape (3072,)" in refusal.expected
        assert "'w' of shape (5,)" in refusal.received

    run(scenario)


def test_concurrent_load_of_the_same_name_is_rejected() -> None:
    """During a load, another session can neither load nor create that model. The first load still completes."""

    async def scenario(world: World) -> None:
        model = await load(world)
        first, world.session = world.session, await open_other_session(world)
        refusal = await rejection_of(load(world))
        assert (refusal.reason, refusal.holder) == (Reason.CONFLICT, f"anna (session {first})")
        assert 0 < refusal.lease_ends_ms <= 1000
        result = await rejection_of(world.model())
        assert (result.reason, result.retryable) == (Reason.NOT_READY, True)
        world.session = first
        assert (await open_(world, model)).open

    run(scenario)


def test_retried_load_creates_only_one_model() -> None:
    """A load request is sent twice with the same sequence number. Both calls return the same model, and no other
    model exists.
    """

    async def scenario(world: World) -> None:
        caller = world.caller()
        first = await world.leader.lifecycle.load_model(caller, SPEC, FILE)
        again = await world.leader.lifecycle.load_model(caller, SPEC, FILE)
        assert first.model == again.model
        assert len(world.machine.models) == 1

    run(scenario)


def test_expired_load_keeps_the_previous_generation() -> None:
    """The loader's lease expires. Its incomplete model is deleted, the old model remains, and a new load can start."""

    async def scenario(world: World) -> None:
        before = await world.opened()
        model = await load(world)
        world.now_ms += 1001
        await world.leader.expire_due()
        await until(lambda: not world.machine.leaving)
        assert list(world.machine.models) == [before.model]
        late = await rejection_of(open_(world, model))
        assert late.reason is Reason.NOT_FOUND
        assert (await load(world)).generation == 2

    run(scenario)


def test_only_the_loader_can_abort_a_load_before_it_opens() -> None:
    """The loader can abort with `loading=True`. Another session, an ordinary deletion and an abort after opening are
    rejected.
    """

    async def scenario(world: World) -> None:
        model = await load(world)
        foreign = await open_other_session(world)
        mine, world.session = world.session, foreign
        other = await rejection_of(
            world.leader.lifecycle.delete_model(world.caller(), model.model, model.generation, force=True, loading=True)
        )
        assert other.reason is Reason.CONFLICT
        world.session = mine
        visible = await rejection_of(
            world.leader.lifecycle.delete_model(world.caller(), model.model, model.generation, force=True)
        )
        assert visible.reason is Reason.CONFLICT
        await world.leader.lifecycle.delete_model(
            world.caller(), model.model, model.generation, force=False, loading=True
        )
        assert not world.machine.models
        model = await open_(world, await load(world))
        late = await rejection_of(
            world.leader.lifecycle.delete_model(
                world.caller(), model.model, model.generation, force=False, loading=True
            )
        )
        assert late.reason is Reason.ALREADY_OPEN
        assert list(world.machine.models) == [model.model]

    run(scenario)


def test_initialization_claim_is_rejected_during_a_load() -> None:
    """A client asks to initialize a model that is being loaded from a checkpoint. The claim is rejected with
    CONFLICT.
    """

    async def scenario(world: World) -> None:
        model = await load(world)
        refusal = await rejection_of(
            world.leader.lifecycle.claim_initialization(world.caller(), model.model, model.generation)
        )
        assert refusal.reason is Reason.CONFLICT

    run(scenario)


def test_a_model_whose_groups_lack_values_is_not_opened() -> None:
    """The groups report a missing block of a load. Opening fails, and the name still refers to the previous
    generation.
    """

    async def scenario(world: World) -> None:
        before, model = await world.opened(), await load(world)
        world.respond = lambda group, command: (
            ShardReply(False, "NOT_COMPLETE", "block 1 has no values of epoch 1")
            if isinstance(command, OpenShard)
            else world.healthy_reply(group, command)
        )
        refusal = await rejection_of(open_(world, model))
        assert refusal.reason is Reason.NOT_OPEN
        assert world.machine.named("m") == before

    run(scenario)


@pytest.mark.parametrize(
    "loaded",
    [
        CheckpointOrigin(2**62),
        CheckpointOrigin(1, ((2, 0.1), (1, 0.1))),
        CheckpointOrigin(1, ((2, 0.1), (2, 0.2))),
        CheckpointOrigin(1, ((2, -1.0),)),
    ],
    ids=["step", "order", "twice", "rate"],
)
def test_checkpoint_with_invalid_step_or_rates_is_rejected(loaded: CheckpointOrigin) -> None:
    async def scenario(world: World) -> None:
        refusal = await rejection_of(load(world, loaded))
        assert refusal.reason is Reason.INVALID
        assert not world.machine.models

    run(scenario)


# --- serialization --------------------------------------------------------------------------------------------------


def test_load_and_delete_commands_round_trip() -> None:
    for command in (LoadModel(SPEC, FILE), DeleteModel(3, 2, force=True), DeleteModel(3, 2, loading=True)):
        envelope = CommandEnvelope(command, 1, 2, b"s" * 32)
        assert decode(encode(envelope)) == envelope
    assert decode(encode(CommandEnvelope(ShardDeleted(3, 2)))).command == ShardDeleted(3, 2)


def test_snapshot_includes_loads_and_pending_deletions() -> None:
    """A snapshot with a finished load, an unfinished load and an unfinished deletion restores all three."""

    async def scenario(world: World) -> None:
        await open_(world, await load(world))
        await load(world, CheckpointOrigin(8))
        world.respond = lambda _group, _command: Refusal(Reason.NOT_READY, "no leader")
        other = asyncio.create_task(world.leader.lifecycle.create_model(world.caller(), replace(SPEC, name="other")))
        await until(lambda: world.machine.named("other") is not None)
        gone = world.machine.named("other")
        assert gone is not None
        deleting = asyncio.create_task(world.leader.lifecycle.delete_model(world.caller(), gone.model, 1, force=False))
        await until(lambda: bool(world.machine.leaving))
        restored = CatalogueMachine((1, 2, 3))
        restored.restore(iter([memoryview(bytes(chunk)) for chunk in world.machine.snapshot()]))
        assert restored.models == world.machine.models
        assert restored.leaving == world.machine.leaving
        for task in (other, deleting):
            task.cancel()

    run(scenario)


def test_deleting_a_model_releases_its_accounted_size() -> None:
    """Creating and deleting models leaves the size counters unchanged. They reach zero when the last model is
    deleted.
    """

    async def scenario(world: World) -> None:
        model = await world.opened()
        held = dict(world.machine._held)
        for _ in range(3):
            result = await world.leader.lifecycle.create_model(
                world.caller(), replace(SPEC, name="other", optimizer=sgd(0.2))
            )
            await world.leader.lifecycle.delete_model(world.caller(), result.model, 1, force=False)
        assert world.machine._held == held
        await world.leader.lifecycle.delete_model(world.caller(), model.model, 1, force=False)
        assert set(world.machine._held.values()) == {0}
        assert world.machine._specs_bytes == 0

    run(scenario)


# --- names ----------------------------------------------------------------------------------------------------------


def test_name_is_found_in_either_unicode_normal_form() -> None:
    """Older servers did not normalize names. Either form finds a stored model, and the exact match wins if both
    forms exist.
    """
    composed, decomposed = "caf\u00e9", "cafe\u0301"

    async def scenario(world: World) -> None:
        old = await stored(world, decomposed)
        assert world.leader.describe(name=composed) == world.leader.describe(name=decomposed) == old
        again = await world.leader.lifecycle.create_model(world.caller(), replace(SPEC, name=composed))
        assert again.model == old.model
        assert world.machine.known_as(f"{composed}@part0@7") == f"{decomposed}@part0@7"
        other = await stored(world, composed)
        assert other.model != old.model
        assert [world.leader.describe(name=name).model for name in (decomposed, composed)] == [old.model, other.model]
        await world.leader.lifecycle.delete_model(world.caller(), other.model, 1, force=False)
        assert world.leader.describe(name=composed) == old

    async def stored(world: World, name: str) -> ModelRecord:
        result = await world.leader.commit_for(world.caller(), CreateModel(replace(SPEC, name=name)))
        await world.leader._leadership.reconciler.everywhere(result.value, lambda group: group.view >= 1)  # type: ignore[union-attr]
        return world.leader.describe(model=result.value)

    run(scenario)

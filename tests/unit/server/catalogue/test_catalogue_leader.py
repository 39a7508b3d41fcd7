"""How the metadata group's leader responds to clients and propagates its decisions to mock data groups."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.interface import Outcome, Refused, Unknown
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import Sgd, adamw
from paramserver.server import features
from paramserver.server.catalogue.leader import SessionProof
from paramserver.server.catalogue.reconciler import ShardReply
from paramserver.server.catalogue.state import NodeRecord
from paramserver.server.shard.machine.commands import CheckpointOrigin, CreateShard, OpenShard, SetView, Small
from tests.unit.server.catalogue.leader_helpers import SECRET, SPEC, World, rejection_of, run


def test_create_returns_when_every_group_has_the_shard_and_the_first_view() -> None:
    """When creation returns, the model is complete and all three groups have view 1. A group receives CreateShard
    before SetView.
    """

    async def scenario(world: World) -> None:
        model = await world.model()
        assert model.complete
        assert world.views == {1: 1, 2: 1, 3: 1}
        kinds = [type(command) for group, command in world.sent_commands if group == 2]
        assert kinds == [CreateShard, SetView]

    run(scenario)


def test_model_with_new_optimizer_is_rejected_until_nodes_upgrade(monkeypatch) -> None:
    """While two nodes lack AdamW, creating or loading an AdamW model fails and names them. SGD models and existing
    models still work. AdamW stands for an optimizer that the previous release lacks.
    """
    monkeypatch.setattr(features, "KNOWN_TO_ALL", features.KNOWN_TO_ALL - {"adamw"})

    async def scenario(world: World) -> None:
        new = replace(SPEC, name="new", optimizer=adamw())
        existing = await world.leader.lifecycle.create_model(world.caller(), new)
        world.older, later = [2, 3], replace(new, name="later")
        assert (await world.model()).complete  # an optimizer that every version has
        for call in (
            world.leader.lifecycle.create_model(world.caller(), later),
            world.leader.lifecycle.load_model(world.caller(), new, CheckpointOrigin(3, ())),
        ):
            refusal = await rejection_of(call)
            assert refusal.code == "FAILED_PRECONDITION"
            assert "needs adamw, which node 2, node 3 may lack: " in refusal.message
        assert world.machine.named("later") is None
        # Workers can still open the existing model.
        assert (await world.leader.lifecycle.create_model(world.caller(), new)).model == existing.model
        world.older = []
        assert (await world.leader.lifecycle.create_model(world.caller(), later)).complete

    run(scenario)


def test_a_load_has_a_full_lease_after_a_slow_group_has_created_its_shard() -> None:
    """Creating the shards takes 900 ms of a 1,000 ms lease. The model still exists 900 ms later."""

    async def scenario(world: World) -> None:
        def slowly(group: int, command: Small) -> ShardReply:
            world.now_ms = 900
            return world.healthy_reply(group, command)

        world.respond = slowly
        model = await world.leader.lifecycle.load_model(world.caller(), SPEC, CheckpointOrigin(3, ()))
        world.now_ms = 1800
        await world.leader.expire_due()
        assert model.model in world.machine.models

    run(scenario)


def test_leader_retries_an_unavailable_data_group() -> None:
    """Group 2 fails twice with retryable errors. Model creation still completes, and no problem remains reported."""

    async def scenario(world: World) -> None:
        failures = iter([Refusal(Reason.NOT_READY, "no leader"), Refusal(Reason.NOT_LEADER, "not me")])
        world.respond = lambda group, command: (
            next(failures, None) or world.healthy_reply(group, command)
            if group == 2
            else world.healthy_reply(group, command)
        )
        assert (await world.model()).complete
        assert world.leader.troubles() == []

    run(scenario)


def test_rank_claim_waits_until_every_group_has_the_view() -> None:
    """A claim stays pending while group 3 elects a leader. It then returns the new view and the lowest version of
    all groups.
    """

    async def scenario(world: World) -> None:
        model = await world.opened()
        gate = asyncio.Event()
        held = world.respond

        def slow(group: int, command: Small) -> ShardReply | Refusal:
            if group == 3 and not gate.is_set():
                return Refusal(Reason.NOT_READY, "electing")
            return held(group, command)

        world.respond = slow
        claim = asyncio.create_task(world.leader.claim_rank(world.caller(), model.model, 1, 0))
        await asyncio.sleep(0.05)
        assert not claim.done()
        assert "electing" in world.leader.troubles()[0]
        gate.set()
        granted = await claim
        assert (granted.lease_epoch, granted.view.number, granted.lowest_version) == (1, 2, 4)
        assert granted.view.lease_epochs == (1, 0)

    run(scenario)


def test_model_is_not_opened_while_a_group_lacks_values() -> None:
    """Group 2 lacks a block's initial values. The error names the block, and no group opens its shard."""

    async def scenario(world: World) -> None:
        model = await world.model()
        claim = await world.leader.lifecycle.claim_initialization(world.caller(), model.model, 1)
        world.respond = lambda group, command: (
            ShardReply(False, "NOT_COMPLETE", "block 1 has no values of epoch 1")
            if group == 2 and isinstance(command, OpenShard)
            else world.healthy_reply(group, command)
        )
        refusal = await rejection_of(world.leader.lifecycle.open_model(world.caller(), model.model, 1, claim.epoch))
        assert refusal.code == "FAILED_PRECONDITION"
        assert "group 2: block 1" in refusal.message
        assert not world.machine.models[model.model].open
        opens = [command for _, command in world.sent_commands if isinstance(command, OpenShard)]
        assert opens
        assert all(command.check_only for command in opens)

    run(scenario)


def test_open_with_expired_or_wrong_lease_is_rejected() -> None:
    """The error distinguishes an expired initialization lease from a wrong lease epoch."""

    async def scenario(world: World) -> None:
        model = await world.model()
        claim = await world.leader.lifecycle.claim_initialization(world.caller(), model.model, 1)
        world.now_ms = 1000
        await world.leader.expire_due()
        late = await rejection_of(world.leader.lifecycle.open_model(world.caller(), model.model, 1, claim.epoch))
        assert (late.reason, late.message) == (
            Reason.STALE_LEASE,
            "the initialization lease of epoch 1 has ended: it was not renewed in time",
        )
        another = await rejection_of(world.leader.lifecycle.open_model(world.caller(), model.model, 1, 7))
        assert "epoch 7 of the initialization lease is not the current one, 1" in another.message

    run(scenario)


def test_open_returns_after_every_group_has_opened() -> None:
    """All three groups receive the open command. A later initialization claim reports that the model is already
    open.
    """

    async def scenario(world: World) -> None:
        model = await world.opened()
        assert model.open
        opened = {
            group for group, command in world.sent_commands if isinstance(command, OpenShard) and not command.check_only
        }
        assert opened == {1, 2, 3}
        claim = await world.leader.lifecycle.claim_initialization(world.caller(), model.model, 1)
        assert (claim.granted, claim.open) == (False, True)

    run(scenario)


def test_committed_command_is_propagated_after_caller_cancels() -> None:
    """A model creation commits after its caller cancels, and still reaches all data groups without waiting for the
    next leader.
    """

    async def scenario(world: World) -> None:
        proposed: list[bytes] = []

        async def silent(payload: bytes) -> Outcome:
            proposed.append(payload)
            return await asyncio.Future()

        world.leader._propose = silent
        request = asyncio.create_task(world.model())
        await asyncio.sleep(0)
        request.cancel()
        world.leader._propose = world.propose
        await world.propose(*proposed)
        await asyncio.sleep(0.05)
        assert world.views == {1: 1, 2: 1, 3: 1}

    run(scenario)


def test_new_leader_resends_model_state_to_data_groups() -> None:
    """After a leader change, every data group receives the open command and the view again."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        world.leader.deposed(1)
        world.sent_commands.clear()
        world.leader.leading(2)
        await asyncio.sleep(0.05)
        sent = {(group, type(command)) for group, command in world.sent_commands}
        assert sent == {(group, kind) for group in (1, 2, 3) for kind in (OpenShard, SetView)}
        assert world.machine.models[model.model].open

    run(scenario)


def test_deposed_leader_fails_pending_and_new_calls() -> None:
    """The leader is deposed during a rank claim. That claim fails with NOT_READY, and a new call with NOT_LEADER."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        world.respond = lambda group, command: Refusal(Reason.NOT_READY, "electing")
        claim = asyncio.create_task(rejection_of(world.leader.claim_rank(world.caller(), model.model, 1, 0)))
        await asyncio.sleep(0.01)
        world.leader.deposed(1)
        assert (await claim).reason is Reason.NOT_READY
        assert (await rejection_of(world.model())).reason is Reason.NOT_LEADER

    run(scenario)


def test_uncommitted_proposals_raise_retryable_errors() -> None:
    """A lost leadership, a busy leader, a full disk and an unknown outcome each have their own error reason."""

    async def scenario(world: World) -> None:
        for outcome, reason in (
            (Refused(2, 1), Reason.NOT_LEADER),
            (Refused(1, 1, busy=True), Reason.BUSY),
            (Refused(1, 1, full=True), Reason.DISK_FULL),
            (Unknown(1, 5), Reason.NOT_READY),
        ):
            world.outcome = lambda _, outcome=outcome: outcome  # type: ignore[misc]
            refusal = await rejection_of(world.leader.lifecycle.create_model(world.caller(), SPEC))
            assert (refusal.reason, refusal.retryable) == (reason, True)

    run(scenario)


def test_rank_lease_expires_unless_renewed() -> None:
    """A 1,000 ms lease that is renewed at 900 ms expires at 1,900 ms. A later renewal is rejected."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        claim = await world.leader.claim_rank(world.caller(), model.model, 1, 0)
        world.now_ms = 900
        assert world.leader.renew(world.caller(), model.model, 0, claim.lease_epoch, 0).number == 2
        world.now_ms = 1800
        await world.leader.expire_due()
        assert world.machine.models[model.model].leases[0].held
        world.now_ms = 1900
        await world.leader.expire_due()
        assert not world.machine.models[model.model].leases[0].held
        refusal = await rejection_of(
            _now(lambda: world.leader.renew(world.caller(), model.model, 0, claim.lease_epoch, 0))
        )
        assert refusal.reason is Reason.STALE_LEASE

    run(scenario)


async def _now(call: Callable[[], object]) -> object:
    return call()


def test_the_members_are_registered() -> None:
    async def scenario(world: World) -> None:
        await asyncio.sleep(0.01)
        assert world.machine.nodes == {1: NodeRecord(1, "a:1", b"u" * 16)}

    run(scenario)


def test_a_mismatch_shows_both_specs() -> None:
    """A model is created again with a different spec. The SPEC_MISMATCH error shows the stored shape and the
    requested shape.
    """

    async def scenario(world: World) -> None:
        await world.model()
        other = ModelSpec("m", (TensorSpec("w", (9,)),), Sgd(0.2), 2, block_bytes=4096)
        refusal = await rejection_of(world.leader.lifecycle.create_model(world.caller(), other))
        assert refusal.reason is Reason.SPEC_MISMATCH
        assert "3072" in refusal.expected
        assert "(9,)" in refusal.received

    run(scenario)


@pytest.mark.parametrize("sequence", [0, 2**62])
def test_out_of_range_sequence_number_is_rejected(sequence: int) -> None:
    async def scenario(world: World) -> None:
        refusal = await rejection_of(
            world.leader.lifecycle.create_model(SessionProof(world.session, sequence, SECRET), SPEC)
        )
        assert refusal.field == "sequence"

    run(scenario)

"""Restoring access tokens and model history from a backup at the metadata group's leader."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from paramserver.common.errors import Reason
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.state import AccessToken, TokenRole
from paramserver.server.rpc.backup import BackupService
from paramserver.v1 import paramserver_pb2 as pb
from tests.unit.server.catalogue.leader_helpers import World, rejection_of, run

ADMIN = AccessToken("aa", bytes(range(32)), TokenRole.ADMIN)
ENDING = AccessToken("bb", bytes(32), TokenRole.ADMIN, ends_s=1_800_000_000)
READER = AccessToken("cc", bytes(32), TokenRole.READER, "run1*")


def request(*tokens: AccessToken, **more: Any) -> pb.RestoreRequest:
    return pb.RestoreRequest(tokens=map(protos.from_token, tokens), **more)


def test_restore_creates_the_non_expiring_admin_token_first() -> None:
    """A dry run changes nothing. The restore is idempotent, reports the nodes that lag, and gives tokens that the
    next backup includes.
    """

    async def scenario(world: World) -> None:
        service = BackupService(world.leader, world.machine, secured=True)

        async def change_token_locally(token: AccessToken) -> tuple[int, ...]:
            await world.leader.commit(token)
            return (3,)

        with patch.object(world.leader, "change_token", change_token_locally):
            assert await service.restore(request(ENDING, READER, ADMIN, check_only=True)) == pb.RestoreResponse()
            assert not world.machine.placement.tokens
            for _ in range(2):
                assert (await service.restore(request(ENDING, READER, ADMIN))).behind == [3]
                assert list(world.machine.placement.tokens.values()) == [ADMIN, ENDING, READER]
        backup = await service.backup(pb.BackupRequest())
        assert [protos.to_token(token) for token in backup.tokens] == [ADMIN, ENDING, READER]

    run(scenario)


def test_unsafe_token_restore_is_rejected() -> None:
    """A restore fails without a non-expiring admin token, with other tokens present, without certificates, or with
    an unknown role.
    """

    async def scenario(world: World) -> None:
        service = BackupService(world.leader, world.machine, secured=True)
        assert "no non-expiring admin token" in (await rejection_of(service.restore(request(ENDING, READER)))).message
        await world.leader.commit(ADMIN)
        own = await rejection_of(service.restore(request(AccessToken("dd", bytes(32), TokenRole.ADMIN))))
        assert own.message == "the cluster already has access tokens, such as aa"
        plain = BackupService(world.leader, world.machine, secured=False)
        assert "without certificates" in (await rejection_of(plain.restore(request(ADMIN)))).message
        unknown = pb.RestoreRequest(tokens=[pb.AccessToken(token="aa", role=9)])
        assert (await rejection_of(service.restore(unknown))).field == "tokens.role"
        assert list(world.machine.placement.tokens.values()) == [ADMIN]

    run(scenario)


def test_history_restore_rejects_invalid_input() -> None:
    """The restore fails for a model without rounds, and for an out-of-range view number."""

    async def scenario(world: World) -> None:
        service = BackupService(world.leader, world.machine, secured=False)
        model = await world.opened()
        history = pb.RestoreHistory(model=model.model, generation=1, rounds=[pb.RoundRecord(round=0, view=2)])
        fixed = await rejection_of(service.restore(pb.RestoreRequest(history=history)))
        assert fixed.reason is Reason.CONFLICT
        history.rounds[0].view = 2**63
        assert (await rejection_of(service.restore(pb.RestoreRequest(history=history)))).reason is Reason.INVALID

    run(scenario)

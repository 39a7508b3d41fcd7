"""Access tokens in the catalogue: creation, revocation, distribution to nodes, and snapshots."""

from pathlib import Path

from paramserver.common.errors import Reason
from paramserver.server.catalogue import commands, protos, snapshots
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.catalogue.state import AccessToken, TokenRole
from paramserver.server.catalogue.tokens import records
from paramserver.server.catalogue.tokens.records import TOKENS_MAX, RevokeToken, change

ADMIN = AccessToken("aa", bytes(range(32)), TokenRole.ADMIN)
WORKER = AccessToken("bb", bytes(32), TokenRole.WORKER, "run1*", 1_800_000_000)
STORED = Path(__file__).parents[3] / "compat" / "catalogue-5.snapshot"
"""A snapshot from a server that had both tokens."""


def with_both() -> Placement:
    placement = Placement()
    for token in (ADMIN, WORKER):
        placement, result = change(placement, token)
        assert result.ok
    return placement


def snapshot_bytes(placement: Placement) -> bytes:
    return b"".join(
        map(bytes, snapshots.write(next_model=1, next_session=1, placement=placement, sessions=(), models=()))
    )


def test_token_changes_are_distributed_and_idempotent() -> None:
    """Creating or revoking a token updates the node directory that every node receives. Repeating the change has no
    effect.
    """
    placement = with_both()
    assert placement.directory == Placement().directory + 2
    assert [protos.to_token(token) for token in protos.from_directory(placement).tokens] == [ADMIN, WORKER]
    assert change(placement, ADMIN) == (placement, records.CommandResult(ok=True))
    left, result = change(placement, RevokeToken("aa"))
    assert (result.ok, list(left.tokens), left.directory) == (True, ["bb"], placement.directory + 1)
    assert change(left, RevokeToken("aa")) == (left, records.CommandResult(ok=True))


def test_duplicate_malformed_and_excess_tokens_are_rejected() -> None:
    """A reused ID, a short digest and a token above the limit each fail with their own reason."""
    placement = with_both()
    wrong = {
        Reason.ALREADY_EXISTS: AccessToken("aa", bytes(32), TokenRole.ADMIN),
        Reason.INVALID: AccessToken("cc", b"short", TokenRole.READER),
    }
    for reason, token in wrong.items():
        same, result = change(placement, token)
        assert (same, result.reason) == (placement, reason)
    for number in range(TOKENS_MAX):
        placement, result = change(placement, AccessToken(str(number), bytes(32), TokenRole.READER))
    assert result.reason == Reason.TOO_LARGE


def test_token_commands_round_trip() -> None:
    for command in (ADMIN, WORKER, RevokeToken("aa")):
        assert commands.decode(commands.encode(commands.CommandEnvelope(command))).command == command


def test_a_snapshot_keeps_the_tokens() -> None:
    """Tokens are restored from a new snapshot and from the stored fixture."""
    raw = snapshot_bytes(with_both())
    assert snapshots.read([raw]).placement == with_both()
    assert snapshots.read([STORED.read_bytes()]).placement == with_both()
    machine = CatalogueMachine((1,))
    machine.restore(iter([memoryview(raw)]))
    assert b"".join(map(bytes, machine.snapshot())) == raw

"""Restoring a model's round history and publishing epochs from a backup."""

from __future__ import annotations

from dataclasses import replace

from paramserver.common.errors import Reason
from paramserver.model.spec import Mode
from paramserver.server.catalogue.backups.history import restore
from paramserver.server.catalogue.commands import CommandEnvelope, RestoreHistory, decode, encode
from paramserver.server.catalogue.rounds.rosters import set_roster
from paramserver.server.catalogue.state import Member, RoundRecord, VersionRecord
from tests.unit.server.catalogue.rounds_helpers import MODEL, after, member, roster

ROUNDS = tuple(RoundRecord(number, 5 + 2 * number, (Member(0, 0, 30), Member(2, 0, 10)), (1,)) for number in range(3))
HISTORY = RestoreHistory(1, 1, ROUNDS)
VERSIONS = tuple(VersionRecord(epoch, version, b"d", b"l", version, 9) for epoch, version in ((1, 3), (2, 5)))
PUBLISHED = replace(MODEL, spec=replace(MODEL.spec, mode=Mode.PUBLISHED), published=VERSIONS)


def test_restore_history_command_round_trips() -> None:
    for command in (HISTORY, RestoreHistory(1, 1, epochs=(1, 7))):
        assert decode(encode(CommandEnvelope(command))).command == command


def test_rounds_continue_after_the_restored_history() -> None:
    """Restoring three rounds is idempotent. A roster for an old view is then rejected, and round 3 gets the next
    view.
    """
    restored, result = restore(MODEL, HISTORY)
    assert (result.ok, restored.rounds, restored.view.number) == (True, ROUNDS, 9)
    assert restore(restored, HISTORY) == (restored, result)
    late, rejected = set_roster(restored, roster(member(0), member(1)))
    assert (late, rejected.reason) == (restored, Reason.STALE_EPOCH)
    next_round = after(restored, roster(member(0), member(1), round_=3, view=9))
    assert [round_record.view for round_record in next_round.rounds] == [5, 7, 9, 10]


def test_conflicting_or_unordered_history_is_rejected() -> None:
    """A model rejects a history if it already has rounds or does not train in rounds. A history in reverse order is
    invalid.
    """
    trained = after(MODEL, roster(member(0), member(1)))
    fixed = replace(MODEL, spec=replace(MODEL.spec, mode=Mode.FIXED))
    for model in (trained, fixed):
        assert restore(model, HISTORY)[0] == model
        assert restore(model, HISTORY)[1].reason == Reason.CONFLICT
    assert restore(MODEL, RestoreHistory(1, 1, ROUNDS[::-1]))[1].reason == Reason.INVALID


def test_restored_epochs_cannot_decrease() -> None:
    """A restore can raise the epochs of published versions. Lower or unordered epochs, or the wrong number of them,
    are rejected.
    """
    restored, result = restore(PUBLISHED, RestoreHistory(1, 1, epochs=(4, 4)))
    assert result.ok
    assert [(record.epoch, record.version) for record in restored.published] == [(4, 3), (4, 5)]
    for epochs in ((1, 1), (5, 4), (0, 3)):
        assert restore(PUBLISHED, RestoreHistory(1, 1, epochs=epochs))[1].reason == Reason.INVALID
    assert restore(PUBLISHED, RestoreHistory(1, 1, epochs=(7,)))[1].reason == Reason.CONFLICT

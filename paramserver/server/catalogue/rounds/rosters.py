"""Applies the command that sets the roster of a round of elastic training (E2 roster-first).

A roster lists the members (workers) that contribute to one round. A model's *view* records which lease holds each rank,
and each roster is stored as a new view. The command is rejected if the view has changed since the command was proposed,
if a member has lost its lease, or if the command skips a round.

The roster of the latest round can be replaced in two steps. The first command ends the roster, so that no further block
(slice of the model) is updated under it. The second sets a new roster for the remaining blocks (E7 listed-rounds).

The metadata group's state machine calls these pure functions.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.common.errors import Reason
from paramserver.model.spec import WEIGHT_MAX, Mode
from paramserver.server.catalogue.commands import SetRoster
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import ModelRecord, RoundRecord
from paramserver.wire.protos import RankView

ROUNDS_KEPT = 1000
"""The number of recent rounds that are kept per model, so that users can list or replay them."""


def next_round(model: ModelRecord) -> int:
    """Return the first round that has no roster."""
    first = model.loaded.step if model.loaded is not None else 0
    return max(first, model.rounds[-1].round + 1) if model.rounds else first


def stands_still(model: ModelRecord) -> bool:
    """Return whether the latest round's roster has ended and has not been replaced yet."""
    return bool(model.rounds) and not model.view.weights and model.view.number > model.rounds[-1].view


def set_roster(model: ModelRecord, command: SetRoster) -> tuple[ModelRecord, CommandResult]:
    """Apply the command. `CommandResult.view` is the number of the new view."""
    if model.spec.mode is not Mode.ROUNDS:
        return model, refusal(Reason.INVALID, f"model {model.spec.name!r} has no rounds")
    now = model.view
    if command.view != now.number:
        return model, refusal(Reason.STALE_EPOCH, f"view {now.number} is in effect", value=now.number)
    again = command.round == next_round(model) - 1 and bool(model.rounds)
    if command.round != next_round(model) and not again:
        return model, refusal(Reason.INVALID, f"round {command.round}: the next is {next_round(model)}")
    if again and stands_still(model) is not bool(command.members):
        return model, refusal(Reason.INVALID, f"round {command.round}: its roster ends before it is made again")
    if again and not command.members:
        view = RankView(now.number + 1, command.round, (0,) * model.spec.ranks)
        return replace(model, view=view), CommandResult(ok=True, value=command.round, view=view.number)
    epochs, weights = [0] * model.spec.ranks, [0] * model.spec.ranks
    for member in command.members:
        lease = model.leases[member.rank] if member.rank < len(model.leases) else None
        if lease is None or not lease.held or lease.epoch != member.lease_epoch or epochs[member.rank]:
            return model, refusal(Reason.STALE_LEASE, f"member {member.rank} does not hold its place")
        if not 0 <= member.weight <= WEIGHT_MAX:
            return model, refusal(Reason.INVALID, f"member {member.rank}: weight {member.weight}")
        epochs[member.rank], weights[member.rank] = member.lease_epoch, member.weight
    if len(command.members) < model.spec.min_workers:
        return model, refusal(Reason.INVALID, f"{len(command.members)} members, at least {model.spec.min_workers}")
    view = RankView(now.number + 1, command.round, tuple(epochs), tuple(weights))
    late = tuple(rank for rank, lease in enumerate(model.leases) if lease.held and not epochs[rank])
    made = RoundRecord(command.round, view.number, command.members, late, command.before)
    kept = (*model.rounds[1 - ROUNDS_KEPT :], made)
    return replace(model, view=view, rounds=kept), CommandResult(ok=True, value=command.round, view=view.number)

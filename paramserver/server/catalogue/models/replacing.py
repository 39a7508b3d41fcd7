"""Decides whether a load may replace the model of its name (M5 replacing-is-deleting).

The leader calls these pure functions before a load begins, so that a rejected load sends nothing. The state machine
calls them again in the command that moves the name, so no worker can join between the check and the replacement.
"""

from __future__ import annotations

from paramserver.model.replacement import Replacement
from paramserver.model.spec import Mode
from paramserver.server.catalogue.state import ModelRecord, SessionId

_WAIT_FOR_EVERY_RANK = (Mode.FIXED, Mode.ELASTIC)


def is_unused(model: ModelRecord) -> bool:
    """Return whether the model cannot have been trained or written to. Only a table accepts writes without a rank."""
    if any(lease.epoch for lease in model.leases):
        return False
    has_steps = model.loaded is not None and model.loaded.step > 0
    return not (model.open and (has_steps or model.spec.tables or model.published))


def holds_rank(model: ModelRecord, session: SessionId) -> bool:
    return any(lease.held and lease.session == session for lease in model.leases)


def first_step(model: ModelRecord) -> int:
    """Return the step of the checkpoint that the model began with, or 0. The copy of a change has no checkpoint."""
    return 0 if model.loaded is None or model.origin else model.loaded.step


def obstacle(model: ModelRecord, allowed: Replacement, session: SessionId) -> str:
    """Return why the session may not replace the model, or an empty string.

    For `OWN`, the leader also asks the data groups whether a step was made. That result stays true, because the model
    can complete no step without the rank that the session holds.
    """
    if allowed in (Replacement.UNSTATED, Replacement.ANY) or is_unused(model):
        return ""
    waits_for_session = model.spec.mode in _WAIT_FOR_EVERY_RANK and holds_rank(model, session)
    if allowed is Replacement.OWN and waits_for_session and not model.spec.tables:
        return ""
    if held := [str(rank) for rank, lease in enumerate(model.leases) if lease.held]:
        ranks = f"rank{'s' * (len(held) > 1)} {', '.join(held)}"
        return f"the load would replace model {model.spec.name!r} while workers hold its {ranks}"
    return "" if allowed is Replacement.UNHELD else has_training(model)


def has_training(model: ModelRecord) -> str:
    return f"the load would replace model {model.spec.name!r}, and delete what was trained or written in it"

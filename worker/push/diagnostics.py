"""Describes what a step is waiting for. `Engine.why` joins these phrases for warnings and errors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from paramserver.common.listing import listed
from paramserver.model.spec import Mode, ModelSpec
from paramserver.wire.block_runs import runs_of
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.push.pusher import GroupPusher
from paramserver.worker.push.step_in_flight import StepInFlight

ABSENT_HINT = "absent_ranks() lists the ranks without a worker"


def why_pushing(
    flight: StepInFlight, routes: Routes, pushers: Mapping[int, GroupPusher], some_unreachable: bool
) -> tuple[list[str], list[int]]:
    """Return the problems of the groups that do not respond, and the open blocks of the groups that do."""
    parts: list[str] = []
    leaderless: list[int] = []
    waiting: list[int] = []
    for group in sorted(flight.pending):
        route, pusher = routes.get(group), pushers[group]
        if pusher.answering is not None:
            waiting += flight.shards[group].unacknowledged
        elif route is None or (route.suspect and not pusher.is_full):
            leaderless.append(group)
        else:
            parts.append(f"group {group}: {pusher.problem or 'no answer yet'}")
    if leaderless:
        groups = listed(leaderless, ", ")
        subject = f"groups {groups} have" if len(leaderless) > 1 else f"group {groups} has"
        whose = " that this worker can reach" if some_unreachable else ""
        parts.append(f"{subject} no leader{whose}")
    return parts, waiting


def why_incomplete(step: int, waiting: list[int], spec: ModelSpec, awaited_ranks: str) -> list[str]:
    """Explain why the leaders have not applied the blocks `waiting`. `awaited_ranks` is their own report, if any."""
    noun = "blocks" if len(waiting) > 1 else "block"
    parts = [f"step {step} is not complete in {noun} {ranges(waiting)}"]
    if awaited_ranks:
        parts.append(awaited_ranks)
    elif spec.mode is Mode.ELASTIC:
        parts.append("other workers may not have pushed it")
    elif spec.ranks > 1:
        parts.append(f"other ranks may not have pushed it ({ABSENT_HINT})")
    if spec.min_workers > 1:
        parts.append(f"training pauses with fewer than {spec.min_workers} workers")
    return parts


def ranges(blocks: Iterable[int]) -> str:
    """Format block numbers for a message, such as '0-3, 7'."""
    spans = (f"{first}" if count == 1 else f"{first}-{first + count - 1}" for first, count in runs_of(blocks))
    return listed(spans, ", ")

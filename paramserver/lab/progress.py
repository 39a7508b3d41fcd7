"""The speed that a job must keep beside one impaired server. The simulator and `chaos run` check the same rule."""

from __future__ import annotations

from paramserver.consensus.transport.fitness import Verdict
from paramserver.server.defaults import SLOWDOWN_MAX

SPEED_MIN = 0.7
"""The share of the speed that the job has while that server is dead."""


def progress_problem(share: float, verdict: Verdict, *, may_set_pace: bool = True) -> str:
    """Return why that share of the speed is too low, or "". A server that is still awaited may set the pace."""
    sets_pace = may_set_pace and verdict.awaited
    if share >= (SPEED_MIN / SLOWDOWN_MAX if sets_pace else SPEED_MIN):
        return ""
    return f"the job had only {share:.2f} of its speed with the impaired server dead, which is {verdict.state.name}"

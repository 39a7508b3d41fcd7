"""The speed that a job must keep beside one impaired server. The simulator and `chaos run` check the same rule."""

from __future__ import annotations

from paramserver.consensus.transport.fitness import Verdict
from paramserver.server.defaults import SLOWDOWN_MAX

SPEED_MIN = 0.7
"""The share of the speed that the job has while that server is dead."""
SEVERE = 1.5 * SLOWDOWN_MAX
"""A server that is this many times slower must be left behind. Nearer to the limit, either outcome is right."""


def progress_problem(share: float, verdict: Verdict, *, tolerated_slowdown: float) -> str:
    """Return why that share of the speed is too low, or "".

    A server that is still awaited may slow the job by `tolerated_slowdown`, which is 1 for a severe fault.
    """
    required = SPEED_MIN / tolerated_slowdown if verdict.awaited else SPEED_MIN
    if share >= required:
        return ""
    return (
        f"the job had only {share:.2f} of its speed with the impaired server dead, but needs {required:.2f}; "
        f"that server was {verdict.state.name}"
    )

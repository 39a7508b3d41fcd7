"""Derives from a scenario alone what its fault must cause, and what it may cost. No verdict enters here."""

from __future__ import annotations

from paramserver.consensus.transport.fitness import Cause
from paramserver.lab.progress import SEVERE
from paramserver.lab.simulation.impaired.scenario import Impairment, Scenario, Space
from paramserver.server.defaults import SLOWDOWN_MAX

MILD = SLOWDOWN_MAX / 1.5
"""A disk that is at most this many times slower must not be left behind."""
SLOWING = (Impairment.SLOW_DISK, Impairment.SLOW_LINK, Impairment.CPU_QUOTA)
TRUE_CAUSES = {
    Impairment.SLOW_DISK: {Cause.SLOW_DISK, Cause.STALLED_DISK},
    Impairment.HUNG_DISK: {Cause.SLOW_DISK, Cause.STALLED_DISK},
    Impairment.CPU_QUOTA: {Cause.CPU},
    Impairment.FILLED_VOLUME: {Cause.FULL_DISK, Cause.SMALL_VOLUME},
    Impairment.DISK_QUOTA: {Cause.FULL_DISK, Cause.SMALL_VOLUME},
    Impairment.PAUSES: {Cause.PAUSES},
}
"""A fault of a link leaves no evidence on the server, so only those faults are missing here."""


def is_severe(scenario: Scenario) -> bool:
    """Return whether the victim must be unfit, raise an alarm and name the cause.

    Two faults are never severe. A server can adapt to a disk quota, which is then only a small volume. A one-way loss
    is no fault of one server, and `health` reports it as a missing connection.
    """
    if scenario.impairment in (Impairment.HUNG_DISK, Impairment.FILLED_VOLUME):
        return True
    return max(_rate_slowdown(scenario), _pause_slowdown(scenario)) >= SEVERE


def is_mild(scenario: Scenario) -> bool:
    """Return whether the victim must raise no alarm. Between mild and severe, either outcome is right."""
    return scenario.impairment is Impairment.SLOW_DISK and scenario.slowdown <= MILD and not scenario.pauses_s


def tolerated_slowdown(scenario: Scenario) -> float:
    """Return by how much the victim may slow the job while the leaders wait for it."""
    if is_severe(scenario) or scenario.impairment is Impairment.ONE_WAY_LOSS:
        return 1.0
    injected = _rate_slowdown(scenario) * _pause_slowdown(scenario)
    if scenario.impairment is Impairment.SLOW_DISK and not scenario.pauses_s and scenario.space is Space.AMPLE:
        return injected
    # The other faults cost more than the injected figure. A leader's link carries each entry twice, a CPU quota also
    # stalls the event loop, each pause ends with a catch-up, and little space means frequent snapshots. The servers
    # tolerate all that up to their limit.
    return max(injected, SLOWDOWN_MAX)


def _rate_slowdown(scenario: Scenario) -> float:
    return scenario.slowdown if scenario.impairment in SLOWING else 1.0


def _pause_slowdown(scenario: Scenario) -> float:
    pause_s, between_s = scenario.pauses_s or (0.0, 1.0)
    return (pause_s + between_s) / between_s

"""Errors of the simulator.

SimulationError
├── Violated   something that must never happen happened: a bug in what is simulated
└── Misused    the simulation was set up wrongly: a bug in the test
"""

from __future__ import annotations


class SimulationError(Exception):
    """The base class of the simulator's errors."""


class Violated(SimulationError):
    """An invariant was violated. The message names the invariant and the place."""


class Misused(SimulationError):
    """The simulation was configured incorrectly."""

"""Training on a simulated cluster: real servers, and real clients that crash and restart, all from one seed.

`run_seed(seed)` gives a `Report`; `report.raise_if_failed()` prints everything needed to understand a failure.
"""

from paramserver.lab.simulation.training import run_seed

__all__ = ["run_seed"]

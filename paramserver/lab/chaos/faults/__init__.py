"""Implements the kinds of faults, with one module per target. Importing a module registers its kinds."""

from collections.abc import Mapping

from paramserver.lab.chaos.faults import (
    changes,
    elastic,
    lasting,
    members,
    network,
    pressure,
    processes,
    seams,
    storage,
    worker_lanes,
)
from paramserver.lab.chaos.kinds import Kind, registered

MODULES = (processes, elastic, members, network, pressure, storage, seams, worker_lanes, lasting, changes)


def all_kinds() -> Mapping[str, Kind]:
    """Return all kinds of faults by name, in registration order."""
    return registered()


__all__ = ["MODULES", "all_kinds"]

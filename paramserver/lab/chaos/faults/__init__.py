"""The kinds of faults, by what they strike. A module that is listed here has its kinds known."""

from collections.abc import Mapping

from paramserver.lab.chaos.faults import elastic, members, network, pressure, processes, seams, storage, worker_lanes
from paramserver.lab.chaos.kinds import Kind, registered

MODULES = (processes, elastic, members, network, pressure, storage, seams, worker_lanes)


def all_kinds() -> Mapping[str, Kind]:
    """By name, in the order in which they are told of."""
    return registered()


__all__ = ["MODULES", "all_kinds"]

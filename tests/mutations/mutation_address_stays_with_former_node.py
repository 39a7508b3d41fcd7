"""A node gets an address, but the node that had it before keeps it too."""

import pytest

from paramserver.server.catalogue.placement import joining, moved

NAME = "address_stays_with_former_node"
HAZARD = "23: a cluster never recovers after two machines swap addresses"
CAUGHT_BY = [
    "tests/simulation/test_simulation_stories.py::test_an_empty_machine_takes_the_address_of_an_intact_one",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in joining, moved:
        monkeypatch.setattr(module, "with_addresses", lambda nodes, records: tuple(records))

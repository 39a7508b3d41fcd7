"""`health --without` counts a voter that lacks committed entries."""

import pytest

from paramserver.server.observe import redundancy

NAME = "stop_ignores_missing_entries"
HAZARD = "57: the health check allows a stop that stalls a group (I11)"
CAUGHT_BY = [
    "tests/unit/cli/test_cli_health.py::test_node_can_stop_only_if_an_up_to_date_majority_remains",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    groups_needing = redundancy.groups_needing
    monkeypatch.setattr(
        redundancy, "groups_needing", lambda answers, nodes, committed: groups_needing(answers, nodes, {})
    )

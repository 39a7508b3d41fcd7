"""A data directory accepts only the member list with which it was created."""

import pytest

from paramserver.consensus.storage import identity

NAME = "directory_bound_to_addresses"
HAZARD = "23: servers cannot restart at other addresses"
CAUGHT_BY = [
    "tests/process/test_process_address_changes.py::test_cluster_works_after_all_nodes_move_and_two_swap_addresses",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    loaded = identity._loaded

    def with_same_addresses(filesystem, directory, clusters, node, raw, listed):
        current, _former = clusters
        return loaded(filesystem, directory, (current, current), node, raw, identity.ClusterListing())

    monkeypatch.setattr(identity, "_loaded", with_same_addresses)

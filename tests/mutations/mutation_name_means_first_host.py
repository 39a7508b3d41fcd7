"""A worker gives a DNS name to gRPC, which reaches one of its hosts."""

import pytest

from paramserver.worker.cluster.discovery import Discovery

NAME = "name_means_first_host"
HAZARD = "41: a stale DNS record sends a worker to another cluster"
CAUGHT_BY = [
    "tests/simulation/test_simulation_stories.py::test_a_stale_record_of_another_cluster_gives_an_error_that_names_both"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hosts(self):
        return self._servers

    monkeypatch.setattr(Discovery, "_hosts", hosts)

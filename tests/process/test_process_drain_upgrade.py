"""Drains and the strict health check while commands and servers of 0.10.0 and of today are mixed (I10 drains)."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from paramserver.admin.requests import Admin
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.compat.archives import environment_of
from tests.process.small import SMALL
from tests.process.timeouts import CALM

PATIENT_S = 200


def drain_with(cluster: Cluster, environment: dict[str, str], node: int) -> None:
    """Drain the node with the commands of that environment, and check the result."""
    for words in (("node", "drain", str(node)), ("health", "--strict", f"--wait={PATIENT_S}")):
        command = [sys.executable, "-m", "paramserver", *words, f"--servers={cluster.endpoints}"]
        child = cluster.start_child(words[0], command, environment)
        assert child.wait(PATIENT_S) == 0, child.output()
    assert not Admin(cluster.endpoints.split(","), PATIENT_S).members().node(node).replicas


@pytest.fixture
def older() -> dict[str, str]:
    return environment_of("72ae5b25")


@pytest.mark.timeout(400)
def test_an_older_command_waits_for_moves_that_have_not_started(tmp_path: Path, older: dict[str, str]) -> None:
    """The node has more replicas than a drain copies at once."""
    options = ServerOptions(flags=(*SMALL.flags, *CALM, "--groups=8", "--heal-after=0"))
    with Cluster(4, folder=tmp_path / "cluster", options=options) as cluster:
        drain_with(cluster, older, 2)


@pytest.mark.timeout(400)
def test_an_older_leader_takes_over_a_drain(tmp_path: Path, older: dict[str, str]) -> None:
    """The only upgraded server records its own drain and gives up its leadership. Group 0 has yet to shrink."""
    options = ServerOptions(flags=(*SMALL.flags, *CALM, "--groups=8", "--heal-after=0"), environment=older)
    with Cluster(4, folder=tmp_path / "cluster", options=options) as cluster:
        replaced = cluster.servers[1]
        assert replaced.terminate(60) == 0
        cluster.start_child("upgraded", replaced.command, {})
        for words in (("health", "--strict", f"--wait={PATIENT_S}"), ("group", "transfer", "0", "--to", "1")):
            done = cluster.command(*words, timeout_s=PATIENT_S)
            assert done.returncode == 0, done.stdout + done.stderr
        drain_with(cluster, {}, 1)

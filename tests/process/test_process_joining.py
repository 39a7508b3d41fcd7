"""Servers with `--join-cluster` found a cluster, join it and leave it, and a restarted worker follows them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.cli import codes
from paramserver.lab.cluster import Cluster, wait_for
from paramserver.processes.child import Child
from tests.compat.archives import environment_of, previous_release
from tests.process.joining_helpers import PATIENT_S, Joiners, joiners, listed
from tests.process.small import SMALL

ONES = {"w": np.ones(10, np.float32)}


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Joiners]:
    with joiners(tmp_path) as made:
        yield made


def test_two_commands_at_once_found_one_cluster(fleet: Joiners, tmp_path: Path) -> None:
    """They list the servers in opposite orders. A third command changes nothing, and a restart keeps the number."""
    servers = fleet.waiting(3)
    lines = [fleet.line(listed(order), "cluster", "init", "--json") for order in (servers, servers[::-1])]
    commands = [Child(f"init {at}", line, tmp_path / f"init-{at}.log") for at, line in enumerate(lines)]
    for command in commands:
        command.start()
    assert [command.wait(PATIENT_S) for command in commands] == [0, 0], [one.output() for one in commands]
    reports = [json.loads(command.output()) for command in commands]
    assert sorted(report["founded"] for report in reports) == [False, True]
    (cluster,) = {report["cluster"] for report in reports}
    numbers = [server.number() for server in servers]
    assert sorted(numbers) == [1, 2, 3]
    assert all(f"cluster={cluster}" in server.process.output() for server in servers)
    assert f"cluster {cluster} already exists" in fleet.run(listed(servers), "cluster", "init")
    assert servers[0].process.terminate(PATIENT_S) == 0
    servers[0].process.start()
    assert servers[0].number() == numbers[0]


def test_init_founds_nothing_if_a_server_is_silent_or_has_another_token(fleet: Joiners) -> None:
    (first,), (other,) = fleet.waiting(1), fleet.waiting(1, "--token=other")
    silent = fleet.attempt(f"{first.address},{fleet.address()}", "cluster", "init", "--timeout=0.5")
    assert (silent.returncode, "no cluster was founded" in silent.stderr) == (codes.UNREACHABLE, True)
    mixed = fleet.attempt(listed([first, other]), "cluster", "init")
    assert (mixed.returncode, "--token differs between" in mixed.stderr) == (codes.REFUSED, True)
    assert (first.is_untouched(), other.is_untouched()) == (True, True)
    assert first.process.terminate(PATIENT_S) == 0


def test_a_server_joins_a_cluster_of_members_unless_its_settings_differ(fleet: Joiners) -> None:
    """A wrong token or protocol changes nothing, so the next server still gets the number 2."""
    with Cluster(1, options=SMALL) as cluster:
        errors = {"--token=other": "--token differs from the cluster's", "--protocol=paxos": "with --protocol raft"}
        for flag, error in errors.items():
            rejected = fleet.start(cluster.endpoints, flag)
            assert rejected.process.wait(PATIENT_S) == codes.USAGE
            assert (error in rejected.process.output(), rejected.is_untouched()) == (True, True)
        joined = fleet.start(cluster.endpoints)
        assert joined.number() == 2
        assert list(fleet.nodes(joined.address)) == [cluster.endpoints, joined.address]


def test_a_foreign_host_does_not_disturb_a_founding(fleet: Joiners) -> None:
    """One listed address belongs to a cluster with another token. The others wait, and `init` founds their cluster."""
    with Cluster(1, options=SMALL) as foreign:
        addresses = [fleet.address() for _ in range(2)]
        hosts = ",".join([*addresses, foreign.endpoints])
        servers = [fleet.start(hosts, "--token=production", address=one) for one in addresses]
        assert "founded cluster" in fleet.run(hosts, "cluster", "init")
        assert sorted(server.number() for server in servers) == [1, 2]


def test_a_restarted_worker_finds_the_successor_of_its_only_server(fleet: Joiners, tmp_path: Path) -> None:
    """The server is drained by its data directory, as in a shutdown script. The worker's `servers` names only it."""
    (old, *others), session = fleet.founded(3, "--groups=1"), tmp_path / "session"
    with paramserver.connect(old.address, session_file=session, timeout=PATIENT_S) as client:
        client.model("m", optimizer=paramserver.sgd(1), rank=0, initial=ONES).push_pull(ONES).result()
        new = fleet.start(old.address)
        assert new.number() == 4
        fleet.run(listed(others), "node", "drain", f"--data-dir={old.data_dir}", f"--timeout={PATIENT_S}")
        replicas = {address: node["replicas"] for address, node in fleet.nodes(new.address).items()}
        assert (replicas[old.address], replicas[new.address]) == (0, 2)
        wait_for(lambda: new.address in session.read_text(), "the session file to follow", PATIENT_S)
    old.process.kill()
    with paramserver.connect(old.address, session_file=session, timeout=PATIENT_S) as client:
        model = client.model("m", rank=0)
        assert (model.step, model.push_pull(ONES).result()["w"].tolist()) == (1, [-1] * 10)


def test_drain_rejects_a_directory_without_a_server(fleet: Joiners, tmp_path: Path) -> None:
    done = fleet.attempt(fleet.address(), "node", "drain", f"--data-dir={tmp_path}")
    assert (done.returncode, "a server that has joined the cluster" in done.stderr) == (codes.USAGE, True)


def test_a_cluster_name_and_a_directory_keep_callers_from_another_cluster(fleet: Joiners) -> None:
    """Both clusters have a node 1. A shutdown script on the staging machine names production's server."""
    (production,), (staging,) = (fleet.founded(1, f"--cluster-name={name}") for name in ("production", "staging"))
    drain = fleet.attempt(production.address, "node", "drain", f"--data-dir={staging.data_dir}")
    assert (drain.returncode, "has no node with the data directory" in drain.stderr) == (codes.REFUSED, True)
    both = listed([staging, production])
    with pytest.raises(paramserver.errors.InvalidArgument, match="different clusters"):
        paramserver.connect(both, timeout=PATIENT_S)
    with paramserver.connect(both, cluster_name="production", timeout=PATIENT_S) as client:
        assert list(client.nodes.values()) == [production.address]
    assert production.address in fleet.run(both, "node", "list", "--cluster-name=production")


@pytest.mark.timeout(300)
def test_a_joined_cluster_upgrades_in_place_and_gains_a_name(fleet: Joiners, tmp_path: Path) -> None:
    """A worker trains between the restarts, and starts again each time with its session file. In the middle, a new
    server joins the mixed cluster.
    """
    fleet.environment = environment_of(previous_release())
    servers, session = fleet.founded(3, "--groups=1"), tmp_path / "session"
    fleet.environment, everyone = {}, listed(servers)
    for step, old in enumerate(servers, start=1):
        with paramserver.connect(everyone, session_file=session, timeout=PATIENT_S) as client:
            model = client.model("m", optimizer=paramserver.sgd(1), rank=0, initial=ONES)
            assert old.process.terminate(PATIENT_S) == 0
            assert model.push_pull(ONES).result()["w"].tolist() == [1 - step] * 10
        fleet.start(everyone, "--cluster-name=production", address=old.address).number()
        if step == 2:
            assert fleet.start(everyone).number() == 4
        fleet.run(everyone, "health", "--strict", f"--wait={PATIENT_S}", "--cluster-name=production")

"""Admin commands replace, drain and remove nodes and transfer leadership during training.

The result must be bit-identical to the fault-free run (I1 replica-identity to I3 state-in-its-own-log, C6
planned-transfer).
"""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.admin.requests import Admin
from paramserver.admin.status import NodeReport
from paramserver.lab.cluster import CATALOGUE_GROUP, Cluster, ServerOptions
from tests.process.membership_helpers import nodes_by_group, run_command
from tests.process.training import PATIENT_S, STABLE_OPTIONS, Training

STEPS = 70
GROUPS = range(4)


def started(cluster: Cluster) -> Training:
    training = Training(cluster, STEPS, gated=True)
    training.until(3)
    return training


def healing_after(seconds: int) -> ServerOptions:
    return replace(STABLE_OPTIONS, flags=(*STABLE_OPTIONS.flags, f"--heal-after={seconds}"))


def states(cluster: Cluster) -> dict[int, str]:
    nodes = json.loads(run_command(cluster, "node", "list", "--json").splitlines()[-1])["nodes"]
    return {node["node"]: node["state"] for node in nodes}


def hosted(cluster: Cluster, node: int) -> set[int]:
    """Return the groups that have a replica on the node, including replicas that are no longer members."""
    response = cluster.status(node, timeout_s=PATIENT_S)
    assert isinstance(response, NodeReport), response
    return {group.group for group in response.groups}


@pytest.mark.timeout(200)
def test_wiped_node_is_replaced_during_training(tmp_path: Path) -> None:
    """A node returns with an empty disk. `node add` fails and suggests `node replace`, which restores its replicas."""
    with Cluster(folder=tmp_path, options=healing_after(0)) as cluster:
        training = started(cluster)
        dead = cluster.leader_of(1)
        training.lose(dead)
        member = f"{dead}={cluster.join(dead)}"

        rejected = cluster.command("node", "add", member)
        assert rejected.returncode == 3
        assert f"paramserver node replace {dead} {member}" in rejected.stderr, "the error must suggest the repair"
        dry_run = run_command(cluster, "node", "replace", str(dead), member, "--dry-run")
        assert "needs 2; up: " in dry_run
        assert hosted(cluster, dead) == set()

        with training.advancing():
            run_command(cluster, "node", "replace", str(dead), member)
        assert nodes_by_group(cluster) == {group: {1, 2, 3} for group in GROUPS}
        assert hosted(cluster, dead) == set(GROUPS)
        training.finish()
        cluster.kill(next(node for node in cluster.servers if node != dead))
        cluster.await_leaders(GROUPS)  # A majority now needs the new replicas' votes.


@pytest.mark.timeout(200)
def test_leader_node_is_drained_and_removed_during_training(tmp_path: Path) -> None:
    """The metadata leader's replicas move to a new node. After its removal, the old node exits with 2 on restart."""
    with Cluster(folder=tmp_path, options=STABLE_OPTIONS) as cluster:
        leaving = cluster.leader_of(CATALOGUE_GROUP)
        run_command(cluster, "node", "add", f"4={cluster.join(4)}")
        training = started(cluster)
        with training.advancing():
            run_command(cluster, "node", "drain", str(leaving))
        assert all(leaving not in nodes and 4 in nodes for nodes in nodes_by_group(cluster).values())
        cluster.wait_for(lambda: not hosted(cluster, leaving), f"the replicas on node {leaving} to be deleted")
        assert states(cluster)[leaving] == "draining"
        assert Admin([cluster.addresses[leaving]], timeout_s=120).members().node(4), "a drained node must redirect"

        run_command(cluster, "node", "remove", str(leaving))
        assert states(cluster)[leaving] == "removed"
        cluster.wait_for(lambda: "this node was removed" in cluster.servers[leaving].output(), "the removal notice")
        assert cluster.terminate(leaving) == 0
        cluster.servers[leaving].start()
        cluster.servers[leaving].wait(20)
        assert cluster.servers[leaving].code == 2
        assert "was removed from the cluster" in cluster.servers[leaving].last_words()
        training.finish()


@pytest.mark.timeout(200)
def test_leadership_moves_by_command_and_on_sigterm_during_training(tmp_path: Path) -> None:
    """`group transfer` and `node drain --leaders-only` move leaders. A stopping server transfers each group once."""
    with Cluster(folder=tmp_path, options=STABLE_OPTIONS) as cluster:
        training = started(cluster)
        with training.advancing():
            for target in (2, 3, 1):
                run_command(cluster, "group", "transfer", "1", "--to", str(target))
                assert cluster.leader_of(1) == target
            run_command(cluster, "node", "drain", "2", "--leaders-only")
            assert 2 not in cluster.await_leaders(GROUPS).values()

            stopping = cluster.leader_of(1)
            before = terms(cluster)
            led = {group for group, leader in cluster.await_leaders(GROUPS).items() if leader == stopping}
            assert cluster.terminate(stopping) == 0
        cluster.await_leaders(GROUPS)
        after = terms(cluster)
        assert {group: after[group] - before[group] for group in led} == dict.fromkeys(led, 1), (
            "each group must change leader exactly once"
        )
        assert "still leads group" not in cluster.servers[stopping].output()
        training.finish()


def terms(cluster: Cluster) -> dict[int, int]:
    responses = [response for response in cluster.statuses(timeout_s=PATIENT_S) if isinstance(response, NodeReport)]
    return {group: max(state.term for node in responses if (state := node.group(group))) for group in GROUPS}

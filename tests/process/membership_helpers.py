"""Helpers that run admin commands and look up replica placement."""

import contextlib
import io
import json

from paramserver.cli import entry
from paramserver.lab.cluster import Cluster
from tests.process.training import PATIENT_S


def run_command(cluster: Cluster, *args: str) -> str:
    """Run a command in this process, check that it succeeds, and return its output."""
    stdout = io.StringIO()
    with contextlib.redirect_stdout(stdout):
        code = entry.run([*args, f"--timeout={PATIENT_S}", "--servers", cluster.running_endpoints])
    assert code == 0, (args, stdout.getvalue())
    return stdout.getvalue()


def nodes_by_group(cluster: Cluster) -> dict[int, set[int]]:
    """Return the nodes that host each group, as reported by its leader, because followers may lag."""

    def listed() -> dict[int, set[int]] | None:
        groups = json.loads(run_command(cluster, "group", "list", "--json").splitlines()[-1])["groups"]
        member_nodes = {group["group"]: {member["node"] for member in group["members"]} for group in groups}
        return member_nodes if all(group["leader_node"] for group in groups) else None

    return cluster.wait_for(listed, "a list in which each group has a leader", poll_s=0.1)

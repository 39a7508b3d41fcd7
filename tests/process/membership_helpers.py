"""Helpers shared with test_process_membership.py."""

import contextlib
import io
import json

from paramserver.cli import entry
from paramserver.lab.cluster import Cluster
from tests.process.training import PATIENT_S


def do(cluster: Cluster, *words: str) -> str:
    """A command that ends well; what it said."""
    said = io.StringIO()
    with contextlib.redirect_stdout(said):
        code = entry.run([*words, f"--timeout={PATIENT_S}", "--servers", cluster.running_endpoints])
    assert code == 0, (words, said.getvalue())
    return said.getvalue()


def homes(cluster: Cluster) -> dict[int, set[int]]:
    """group -> nodes that hold a member of it, as its leader says: a follower may lag."""

    def listed() -> dict[int, set[int]] | None:
        groups = json.loads(do(cluster, "group", "list", "--json").splitlines()[-1])["groups"]
        found = {group["group"]: {member["node"] for member in group["members"]} for group in groups}
        return found if all(group["leader_node"] for group in groups) else None

    return cluster.wait_for(listed, "a list in which each group has a leader", poll_s=0.1)

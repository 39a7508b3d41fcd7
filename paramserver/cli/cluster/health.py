"""Implements `paramserver health`, whose exit code tells scripts whether every Raft group is serving requests.

`paramserver status` prints the same assessment. Slow modules are imported inside the functions, so that the
command starts quickly.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from paramserver.cli import codes, flags
from paramserver.cli.changes import node_numbers
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.text import SENTENCE_MAX, escape
from paramserver.common.listing import listed

if TYPE_CHECKING:
    from paramserver.admin.requests import ClusterView
    from paramserver.admin.status import Answer
    from paramserver.v1.paramserver_pb2 import JobsRequest

DESCRIPTION = """\
Check the cluster's health. Exit with 0 only if every group has a working leader and can commit writes. Warnings, such
as an unreachable node, are listed, but fail the check only with --strict."""
EPILOG = """\
example, in a script that restarts node 2:
  paramserver health --wait 60 --without 2 && systemctl restart paramserver
"""
FLAGS = (
    flags.SERVERS,
    Flag("--wait", "retry for this long until the check passes", flags.number(0, 86_400), 0.0, "SECONDS"),
    Flag(
        "--without",
        "also require that every group keeps a caught-up majority if these nodes stop together: 2 or 4,5",
        node_numbers,
        metavar="N",
        repeats=True,
    ),
    Flag("--strict", "also fail on a warning, such as an alarm or a group without a full set of current voters"),
    Flag("--quiet", "print nothing; only set the exit code"),
    Flag("--json", "print one JSON object"),
    Flag("--timeout", "how long to wait for each node", flags.number(0.05, 600), 2.0, "SECONDS"),
)
CATALOGUE_GROUP = 0
PAUSE_S = 0.25
"""The interval between polls."""


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "health")
    from paramserver.admin import status
    from paramserver.admin.health import assess, records_of
    from paramserver.server.observe import redundancy, zones
    from paramserver.server.observe.health import OK, UNAVAILABLE, without_strangers

    until, stopping = time.monotonic() + values["wait"], values["without"] or ()
    committed: dict[int, int] | None = None
    while True:
        answers, view = poll_nodes(values["servers"], values["timeout"], values["strict"])
        _check_members(stopping, answers, view)
        health = assess(answers, view)
        members = without_strangers(answers, None if view is None else records_of(view))
        silent = [answer for answer in answers if isinstance(answer, status.UnreachableNode)]
        # Under load, followers always trail the leader slightly. So a follower counts as caught up if it has all
        # entries that were committed at the previous poll.
        before, committed = committed, redundancy.commit_indexes(members)
        bound = redundancy.groups_needing(members, stopping, before if before is not None else committed)
        healthy = (health.level == OK if values["strict"] else health.level != UNAVAILABLE) and not bound
        if healthy or (time.monotonic() >= until and (before is not None or not bound)):
            break
        time.sleep(PAUSE_S)
    if values["json"]:
        found = {"healthy": healthy, "groups": health.serving, "silent": [answer.address for answer in silent]}
        found |= {"level": health.level, "problems": health.problems}
        found |= {"replicas": health.replicas, "failures_survived": health.failures_survived}
        print(json.dumps({**found, "need_node": bound, "critical_zones": zones.critical_zones(members)}))
    elif not values["quiet"]:
        # The list of groups is unknown if no node responded.
        for group, node in health.serving.items() if status.reached(answers) else ():
            print(f"group {group}: {f'served by node {node}' if node else 'NOT SERVED'}")
        for answer in silent:
            print(f"no response from {escape(answer.address)}: {escape(answer.cause)}")
        for group in bound:
            print(f"group {group} would stop without node{'s' * (len(stopping) > 1)} {listed(stopping, ', ')}")
        for problem in health.problems:
            if not problem.startswith("no response"):
                print(f"warning: {escape(problem, SENTENCE_MAX)}")
        if status.reached(answers):
            print(f"health {health.level}: {health.summary}")
    if healthy:
        return codes.OK
    return codes.CHECK_FAILED if status.reached(answers) else codes.UNREACHABLE


def _check_members(nodes: Sequence[int], answers: Sequence[Answer], view: ClusterView | None) -> None:
    """Reject a number that the cluster does not know. No group needs such a node, so a typo would pass the check."""
    if view is None:
        return
    if unknown := set(nodes) - {one.node for one in answers} - {one.node for one in view.nodes}:
        raise CommandError(
            f"--without: the cluster has no node {min(unknown)}", "see paramserver node list", code=codes.USAGE
        )


def poll_nodes(
    servers: Sequence[str], timeout_s: float, blocks: bool = False, jobs: JobsRequest | None = None
) -> tuple[Sequence[Answer], ClusterView | None]:
    """Query all nodes. Return their responses, and the cluster as the metadata group's leader sees it, or None."""
    from paramserver.admin import status
    from paramserver.admin.health import view_of
    from paramserver.common.errors import Refusal

    try:
        answers = status.ask_cluster(servers, blocks=blocks, jobs=jobs, timeout_s=timeout_s)
    except Refusal as refusal:
        raise CommandError(refusal.message, refusal.hint, code=codes.USAGE) from None
    return answers, view_of(answers, timeout_s)

"""Implements `paramserver cluster init`."""

from __future__ import annotations

import json
import sys

from paramserver.cli import codes, flags
from paramserver.cli.changes import Verb, command_error
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape

REPLICAS = 3


def _init(values: flags.Values) -> int:
    from paramserver.admin import founding
    from paramserver.admin.requests import Admin, AdminError

    try:
        made = founding.found(Admin(values["servers"], timeout_s=values["timeout"]))
    except AdminError as error:
        raise command_error(error) from None
    if 0 < len(made.members) < REPLICAS:
        print(f"warning: a cluster of fewer than {REPLICAS} servers stops if one of them fails", file=sys.stderr)
    if values["json"]:
        print(json.dumps({"founded": bool(made.members), "cluster": made.cluster, "members": made.members}))
    elif made.members:
        members = ", ".join(f"{node}={escape(address)}" for node, address in made.members.items())
        print(f"founded cluster {made.cluster} on {members}")
    else:
        print(f"cluster {made.cluster} already exists; nothing was changed")
    return codes.OK


INIT = Verb(
    "Found a cluster on servers that wait with --join-cluster. Every listed server must respond, and becomes a "
    "founder. If one of them already belongs to a cluster, nothing changes. The command succeeds only once every group "
    "has a leader, and can be repeated.",
    "example:\n  paramserver cluster init --servers ps.example.com:7101 && paramserver health --wait 60 --servers "
    "ps.example.com:7101\n",
    (
        flags.SERVERS._replace(help="the waiting servers; a DNS name stands for all of its hosts"),
        Flag(
            "--timeout", "how long to wait for the servers and the leaders", flags.number(0.1, 86_400), 60.0, "SECONDS"
        ),
        Flag("--json", "print the result as one JSON object"),
    ),
    "cluster init",
    _init,
)

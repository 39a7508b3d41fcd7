"""Implements `paramserver cluster replicas`."""

from __future__ import annotations

import json

from paramserver.cli import changes, codes, flags
from paramserver.cli.changes import CHANGING, Verb
from paramserver.cli.flags import Flag


def _replicas(values: flags.Values) -> int:
    from paramserver.v1 import paramserver_pb2 as pb

    if wanted := values["COUNT"]:
        request = pb.ReshapeRequest(set_replicas=pb.SetReplicas(replicas=wanted))
        return changes.change(values, request, lambda view: view.replicas == wanted and view.follows_replicas)
    view = changes.fetch_view(values)
    voters = {one.group: sum(member.role != "learner" for member in one.members) for one in view.groups}
    if values["json"]:
        print(json.dumps({"replicas": view.replicas, "voters": voters}))
        return codes.OK
    print(f"{view.replicas} replicas per group")
    for group, count in voters.items():
        if count != view.replicas:
            print(f"group {group} has {count}")
    return codes.OK


REPLICAS = Verb(
    "Show or set the number of replicas of every group, including the metadata group. Three replicas survive the "
    "failure of one server, and five survive two. The groups grow or shrink while training continues.",
    "examples:\n  paramserver cluster replicas --servers 127.0.0.1:7101\n"
    "  paramserver cluster replicas 5 --servers 127.0.0.1:7101\n",
    (Flag("COUNT", "3 or 5; omit it to show the setting", flags.replica_count, metavar="COUNT"), *CHANGING),
    "cluster replicas",
    _replicas,
)

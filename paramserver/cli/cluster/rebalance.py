"""Implements `paramserver rebalance`, and `paramserver node drain` when it drains several nodes.

Replicas are moved in rounds. The leader of the metadata group plans each round from the cluster's current state. This
command only repeats its request and prints the progress. You can therefore safely interrupt the command, run it again,
or run two copies at the same time. A drain continues without the command.
"""

from __future__ import annotations

import json
import sys
import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, TextIO

from paramserver.cli import changes, codes, flags
from paramserver.cli.changes import DRY_RUN, JSON, SERVERS, TIMEOUT, Verb, node_numbers, once
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape
from paramserver.common.conditions import Condition

if TYPE_CHECKING:
    from paramserver.admin.requests import Admin, PlannedChange, RebalanceRound

POLL_S = 0.3
SILENT_S = 15.0
"""How long a node may fail to respond before the command gives up. A node that loads a snapshot can be slow."""
RESUME = "moves that have started continue in the background; repeat the command to finish"
RESUME_DRAIN = "a recorded drain continues in the background; repeat the command to wait for it"


def in_rounds(values: flags.Values, wanted: Any) -> int:
    """Request rebalancing rounds until no work is left or --timeout passes. Return the exit code."""
    from paramserver.admin.requests import AdminError

    stream = sys.stderr if values["json"] else sys.stdout
    admin, dry_run = changes.admin_of(values), values["dry_run"]
    resume = RESUME_DRAIN if wanted.drain_only else RESUME
    try:
        if dry_run:
            last = admin.rebalance(wanted, dry_run=True)
            planned = last.planned
            changes.tell(planned, stream, dry_run=True)
        else:
            planned, last = _run(admin, wanted, time.monotonic() + values["timeout"], stream)
    except AdminError as error:
        raise changes.command_error(error) from None
    except KeyboardInterrupt:
        if dry_run:
            raise
        raise CommandError("interrupted", resume, code=codes.INTERRUPTED) from None
    if dry_run or last.settled:
        if not planned.steps:
            print(f"  waiting: {escape(last.waiting)}" if last.waiting else "  nothing to do", file=stream)
        print("result:", *(escape(line, 500) for line in last.outcome), sep="\n  ", file=stream)
        print(f"{last.moves_left} replicas would be copied" if dry_run else "done", file=stream, flush=True)
    if values["json"]:
        done = last.settled and not dry_run
        print(json.dumps({**asdict(planned), "result": last.outcome, "dry_run": dry_run, "done": done}))
    if not dry_run and not last.settled:
        raise CommandError(f"the command did not finish within {values['timeout']:g} s", resume, code=codes.LATER)
    return codes.OK


def _run(admin: Admin, wanted: Any, deadline: float, stream: TextIO) -> tuple[PlannedChange, RebalanceRound]:
    """Repeat the request until the cluster is balanced or the deadline passes. Return all steps and the last round."""
    from paramserver.admin.requests import PlannedChange, RebalanceRound, RequestRejected, Unreachable

    taken, said = PlannedChange((), (), ()), set[str]()
    last: RebalanceRound | None = None
    responded = time.monotonic()
    while True:
        try:
            last = admin.rebalance(wanted)
            responded = time.monotonic()
            for step in last.planned.steps:
                once(step, said, stream)
            taken = changes.joined(taken, last.planned)
            if last.settled:
                return taken, last
            if last.waiting and not taken.steps:
                once(f"waiting for a change from another command: {last.waiting}", said, stream)
            view = admin.members()
            changes.tell_moves(view, said, stream)
            if left := sum(not move.is_waiting for move in view.moves) + last.moves_left:
                once(f"moves left: {left}", said, stream)
        except RequestRejected as refused:
            silent = refused.condition == Condition.NODE_SILENT
            if not silent or time.monotonic() > min(deadline, responded + SILENT_S):
                raise
            once(f"waiting: {refused.cause}", said, stream)
        except Unreachable as away:
            if last is None:
                raise
            once(f"waiting: {away.cause}", said, stream)
        if time.monotonic() > deadline:
            return taken, last or RebalanceRound(taken)
        time.sleep(POLL_S)


def _rebalance(values: flags.Values) -> int:
    from paramserver.v1 import paramserver_pb2 as pb

    return in_rounds(values, pb.Rebalance(drain=values["drain"], allow_shared_zones=values["allow_shared_zones"]))


REBALANCE = Verb(
    "Spread replicas and leaders evenly over the nodes while training continues. Each group gets the cluster's number\n"
    "of replicas in different zones, within each node's memory. You can interrupt the command and repeat it.",
    "examples:\n  paramserver rebalance --servers 127.0.0.1:7101 --dry-run\n"
    "  paramserver rebalance --servers 127.0.0.1:7101 --drain 4-12\n",
    (
        SERVERS,
        Flag("--drain", "also empty these nodes: 4,5,6 or 4-6", node_numbers, metavar="N,...", repeats=True),
        Flag("--allow-shared-zones", "continue even if the loss of one zone would stop a group afterwards"),
        DRY_RUN,
        TIMEOUT._replace(default=3600.0),
        JSON,
    ),
    "rebalance",
    _rebalance,
)

"""Holds the shared code of the admin commands: common flags, and requesting and awaiting a cluster change.

A change, such as a replica move, is first recorded by the metadata group (group 0). The servers then carry it out, even
if this command exits. If the wait times out, nothing is lost: the command reports that the change continues and exits
with code 75. A dry run changes nothing.

With --json, the last line of standard output is one JSON object, and progress goes to standard error.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, TextIO

from paramserver.cli import codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape

if TYPE_CHECKING:
    from paramserver.admin.requests import Admin, AdminError, ClusterView, PlannedChange

POLL_S = 0.1
NODES_MAX = 1024
ASK_TIMEOUT_S = 15.0
"""The time limit for one request to the leader of the metadata group."""
START_TIMEOUT_S = 60.0
"""How long to wait for a new server to start, unless --timeout is given."""
SILENT_TIMEOUT_S = 15.0
"""How long a drain waits for a node that did not respond to the metadata group's leader, and may only be busy."""
SERVERS = flags.SERVERS
JSON = Flag("--json", "print the result as one JSON object, and progress to standard error")
DRY_RUN = Flag("--dry-run", "print the steps and each group's quorum without changing anything")
NO_WAIT = Flag("--no-wait", "return once the change is recorded; it continues in the background")
TIMEOUT = Flag("--timeout", "how long to wait for the change to finish", flags.number(0.1, 86_400), 600.0, "SECONDS")
LOOKING = (
    SERVERS,
    JSON,
    Flag("--timeout", "how long to wait for the servers", flags.number(0.1, 600), 10.0, "SECONDS"),
)
CHANGING = (SERVERS, DRY_RUN, NO_WAIT, TIMEOUT, JSON)


@dataclass(frozen=True, slots=True)
class Verb:
    """A subcommand defined as an object, so that one module can hold several. It implements `entry.Subcommand`."""

    DESCRIPTION: str
    EPILOG: str
    FLAGS: tuple[Flag, ...]
    name: str
    work: Callable[[flags.Values], int]
    check: Callable[[flags.Values, list[str]], None] | None = None
    """An optional function that appends a message to the list of problems for each invalid combination of flags."""
    COMMAND: str = ""
    """An example, if the subcommand accepts a program after `--`."""
    COMMAND_IS_OPTIONAL: bool = True

    def run(self, values: flags.Values, problems: list[str]) -> int:
        if self.check is not None:
            self.check(values, problems)
        flags.raise_problems(problems, self.name)
        return self.work(values)


def admin_of(values: flags.Values) -> Admin:
    from paramserver.admin.requests import Admin

    return Admin(values["servers"], timeout_s=min(ASK_TIMEOUT_S, values["timeout"]))


def fetch_view(values: flags.Values) -> ClusterView:
    """Return the cluster's nodes, groups and replica moves, as the metadata group's leader reports them."""
    from paramserver.admin.requests import AdminError

    try:
        return admin_of(values).members()
    except AdminError as error:
        raise command_error(error) from None


def change(values: flags.Values, request: Any, done: Callable[[ClusterView], bool]) -> int:
    """Request a change or a list of changes, and wait until `done` returns True. Return the exit code.

    With --dry-run, the servers only plan the change.
    """
    from paramserver.admin.requests import AdminError

    stream = sys.stderr if values["json"] else sys.stdout
    admin = admin_of(values)
    deadline = time.monotonic() + values["timeout"]
    planned: PlannedChange | None = None
    try:
        for one in request if isinstance(request, list) else [request]:
            planned = joined(planned, send(admin, one, values, stream))
        assert planned is not None
        tell(planned, stream, dry_run=values["dry_run"])
        finished = values["dry_run"] or values["no_wait"] or wait(admin, done, deadline, stream)
    except AdminError as error:
        raise command_error(error) from None
    except KeyboardInterrupt:
        if values["dry_run"]:
            raise
        raise interrupted(recorded=planned is not None) from None
    if values["json"]:
        print(json.dumps({**asdict(planned), "dry_run": values["dry_run"], "done": done_word(values, finished)}))
    if not finished:
        raise CommandError(
            f"the change was recorded but did not finish within {values['timeout']:g} s; it continues in the "
            "background",
            SHOWN_BY,
            code=codes.LATER,
        )
    return codes.OK


def send(admin: Admin, request: Any, values: flags.Values, stream: TextIO) -> PlannedChange:
    """Request one change. If it admits a server that does not respond yet, wait for that server to start.

    A drain may have only one chance, so it also waits briefly for a silent node that it needs.
    """
    from paramserver.admin.requests import RequestRejected
    from paramserver.common.conditions import Condition

    awaited, patience_s = Condition.NOT_STARTED, values["timeout"] if "timeout" in values.given else START_TIMEOUT_S
    if request.HasField("drain"):
        awaited, patience_s = Condition.NODE_SILENT, min(values["timeout"], SILENT_TIMEOUT_S)
    deadline = time.monotonic() + patience_s
    said: set[str] = set()
    while True:
        try:
            return admin.change(request, dry_run=values["dry_run"])
        except RequestRejected as error:
            if values["dry_run"] or error.condition != awaited or time.monotonic() > deadline:
                raise
            once(f"waiting: {error.cause}", said, stream)
        time.sleep(POLL_S)


def joined(first: PlannedChange | None, second: PlannedChange) -> PlannedChange:
    """Combine two planned changes into one, without duplicate steps."""
    if first is None:
        return second
    return replace(
        second,
        steps=tuple(dict.fromkeys(first.steps + second.steps)),
        arithmetic=tuple(dict.fromkeys(first.arithmetic + second.arithmetic)),
        moves=first.moves + second.moves,
    )


def interrupted(*, recorded: bool) -> CommandError:
    """Return the error to report after Ctrl-C. `recorded` is True if the servers had already confirmed the request."""
    if recorded:
        cause = "interrupted; the recorded change continues in the background"
    else:
        cause = "interrupted; if the change was recorded, it continues in the background"
    return CommandError(cause, SHOWN_BY, code=codes.INTERRUPTED)


def done_word(values: flags.Values, finished: bool) -> bool:
    """Return the value of "done" in the JSON output."""
    return bool(finished and not values["dry_run"] and not values["no_wait"])


def tell(planned: PlannedChange, stream: TextIO, *, dry_run: bool) -> None:
    """Print the planned steps and, for a dry run, their effect on each group's quorum."""
    if dry_run:
        print("dry run, nothing was changed. Planned steps:", file=stream)
    for step in planned.steps:
        print(f"  {escape(step, 500)}", file=stream)
    if dry_run and planned.arithmetic:
        print("quorums:", file=stream)
        for line in planned.arithmetic:
            print(f"  {escape(line, 500)}", file=stream)
    stream.flush()


def wait(admin: Admin, done: Callable[[ClusterView], bool], deadline: float, stream: TextIO) -> bool:
    """Poll the cluster until `done` returns True, and print each stage once. Return False if the deadline passes."""
    from paramserver.admin.requests import Unreachable

    said: set[str] = set()
    while True:
        try:
            view = admin.members()
        except Unreachable as away:
            once(f"waiting: {away.cause}", said, stream)
        else:
            tell_moves(view, said, stream)
            if done(view):
                print("done", file=stream, flush=True)
                return True
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)


def tell_moves(view: ClusterView, said: set[str], stream: TextIO) -> None:
    for move in view.moves:
        line = f"group {move.group}: replica {move.replica} on node {move.to_node}: {STAGES[move.stage]}"
        if move.is_waiting:
            line = f"group {move.group}: its replica on node {move.from_node} waits to be moved"
        once(line + (f" ({move.trouble})" if move.trouble else ""), said, stream)


SHOWN_BY = "run paramserver group list to see pending moves and what blocks them"
STAGES = {"create": "being created", "learn": "catching up as a learner", "swap": "becoming a voter"}


def once(line: str, said: set[str], stream: TextIO) -> None:
    """Print the line unless it is already in `said`, the set of printed lines."""
    if line not in said:
        said.add(line)
        print(f"  {escape(line, 500)}", file=stream, flush=True)


def command_error(error: AdminError) -> CommandError:
    from paramserver.admin.requests import RequestRejected

    if isinstance(error, RequestRejected):
        code = codes.USAGE if error.code in ("INVALID_ARGUMENT", "NOT_FOUND") else codes.REFUSED
        return CommandError(error.cause, error.hint, code=code)
    return CommandError(error.cause, error.hint, code=codes.UNREACHABLE)


# --- converters for command-line arguments


def node_number(text: str) -> int:
    return flags.integer(1, 65_535)(text)


def node_numbers(text: str) -> tuple[int, ...]:
    """Parse node numbers such as `4`, `4,5,6` or `4-6`."""
    found: list[int] = []
    for part in text.split(","):
        first, dash, last = part.partition("-")
        numbers = range(node_number(first), node_number(last if dash else first) + 1)
        if not 0 < len(numbers) <= NODES_MAX - len(found):
            raise ValueError(f"expected at most {NODES_MAX} nodes, with ranges in ascending order, such as 4,6-8")
        found += numbers
    return tuple(dict.fromkeys(found))


def group_number(text: str) -> int:
    return flags.integer(0, 65_535)(text)


def node_at(text: str) -> tuple[int, str]:
    """Parse a node number with its address, such as `4=host:port`."""
    found = flags.members(text)
    if len(found) != 1:
        raise ValueError(f"expected one node, such as 4=127.0.0.1:7104, got {len(found)}")
    return next(iter(found.items()))


def node_or_new(text: str) -> tuple[int, str]:
    """Parse `4` for an existing node, or `4=host:port` for a node that is not in the cluster yet."""
    return node_at(text) if "=" in text else (node_number(text), "")

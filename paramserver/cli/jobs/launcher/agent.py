"""Runs the launcher's agent, a helper process that makes all of the launcher's calls to the servers.

The agent has three tasks:

- It holds the lock for this machine's node rank, which is the machine's number in the job (see `rendezvous`).
- If this machine's server has lost its disk, the agent reports when the other servers have rebuilt it.
- It runs the `watchdog`, which detects hung workers.

`agent_supervisor` starts the agent with its settings as one JSON argument. The agent writes one JSON event per line to
standard output. The launcher's orders arrive on standard input (see `Rendezvous.stay`).
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import NoReturn

from paramserver.admin import status
from paramserver.admin.requests import Admin, AdminError
from paramserver.cli import blas, codes
from paramserver.cli.codes import CommandError
from paramserver.cli.jobs.launcher.job_setup import launch_id
from paramserver.common.errors import Refusal

STARTING_POLL_S, POLL_S = 0.5, 2.0
STARTING_S = 30.0


def report_rebuild(servers: Sequence[str], node_rank: int, say: Callable[[str], None]) -> NoReturn:
    """Watch this machine's server. If it starts with an empty disk, report when the other servers have rebuilt it."""
    node, address = node_rank + 1, servers[node_rank]
    rebuilding, started_s = False, time.monotonic()
    while True:
        own = status.ask(address)
        if isinstance(own, status.NodeReport):
            if not rebuilding and own.state == "waiting":
                rebuilding = True
                say(f"server {node} at {address} has an empty disk: rebuilding it from the other servers")
            elif rebuilding and _is_rebuilt(servers, own):
                rebuilding = False
                say(f"server {node} at {address} is rebuilt: the job again survives the loss of a machine")
        time.sleep(STARTING_POLL_S if rebuilding or time.monotonic() - started_s < STARTING_S else POLL_S)


def _is_rebuilt(servers: Sequence[str], own: status.NodeReport) -> bool:
    """Return whether the server is admitted, and holds every replica that its groups expect on it."""
    if own.state != "serving":
        return False
    try:
        view = Admin(servers, 5.0).members()
    except AdminError, Refusal:
        return False
    expected = {(group.group, one.replica) for group in view.groups for one in group.members if one.node == own.node}
    held = {(group.group, group.replica) for group in own.groups}
    return expected <= held and not any(move.from_node == own.node for move in view.moves)


def _emit(*event: object) -> None:
    os.write(1, json.dumps(event).encode() + b"\n")


def _say(line: str) -> None:
    _emit("say", line)


def _in_background(work: Callable[[], object]) -> None:
    def run() -> None:
        try:
            work()
        except Exception:
            traceback.print_exc()
            os._exit(codes.INTERNAL)  # the launcher then starts a new agent

    threading.Thread(target=run, daemon=True).start()


def main() -> NoReturn:
    blas.one_thread()
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    logging.disable(logging.WARNING)
    from paramserver.cli.jobs.launcher import watchdog
    from paramserver.cli.jobs.launcher.rendezvous import JobSettings, Rendezvous

    given = json.loads(sys.argv[1])
    watchdog_s, own_launch, settings = given.pop("watchdog_s"), given.pop("own_launch"), JobSettings(**given)
    orders: SimpleQueue[tuple[bool, float] | None] = SimpleQueue()

    def read_orders() -> None:
        for line in sys.stdin:
            orders.put(json.loads(line))
        orders.put((False, 0))

    def joined(number: int) -> None:
        _emit("joined", number)
        if watchdog_s is not None:
            count = settings.ranks // settings.nodes
            ranks = range(settings.node_rank * count, (settings.node_rank + 1) * count)
            own = watchdog.Workers(
                settings.sessions, ranks, launch_id(settings.job_id, number) if number else own_launch
            )
            _in_background(lambda: watchdog.run(settings.servers, own, watchdog_s, partial(_emit, "hung")))

    _in_background(read_orders)
    if settings.colocated and settings.node_rank < len(settings.servers):
        _in_background(lambda: report_rebuild(settings.servers, settings.node_rank, _say))
    try:
        if settings.nodes == 1 and not settings.colocated:
            joined(0)
            while orders.get() is None:
                pass
        else:
            rendezvous = Rendezvous(settings, _say, partial(_emit, "coordinator"))
            rendezvous.join()
            joined(rendezvous.launch)
            rendezvous.leave(*rendezvous.stay(orders))
    except CommandError as error:
        _emit("failed", error.code, error.cause, error.hint)
    os._exit(0)


if __name__ == "__main__":
    main()

"""The launcher's agent: it holds the node rank, admits a rebuilt server, and runs the watchdog.

It gets its settings as a JSON argument and writes one JSON event per line. One line on standard input makes it leave.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import NoReturn

from paramserver.cli import blas, codes
from paramserver.cli.codes import CommandError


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
            os._exit(codes.INTERNAL)  # the launcher starts another agent

    threading.Thread(target=run, daemon=True).start()


def main() -> NoReturn:
    blas.one_thread()
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    logging.disable(logging.WARNING)
    from paramserver.cli.launcher import rebuild, watchdog
    from paramserver.cli.launcher.rendezvous import Rendezvous, Settings

    given = json.loads(sys.argv[1])
    watchdog_s, settings = given.pop("watchdog_s"), Settings(**given)
    orders: SimpleQueue[tuple[bool, float]] = SimpleQueue()
    _in_background(lambda: orders.put(json.loads(sys.stdin.readline() or "[false, 0]")))
    if settings.colocated and settings.node_rank < len(settings.servers):
        _in_background(lambda: rebuild.admit_when_empty(settings.servers, settings.node_rank, _say))
    if watchdog_s is not None:
        _in_background(lambda: watchdog.run(settings.servers, settings.sessions, watchdog_s, partial(_emit, "hung")))
    try:
        if settings.nodes == 1 and not settings.colocated:
            _emit("joined", 0)
            orders.get()
        else:
            rendezvous = Rendezvous(settings, _say)
            rendezvous.join()
            _emit("joined", rendezvous.launch)
            rendezvous.leave(*rendezvous.stay(orders))
    except CommandError as error:
        _emit("failed", error.code, error.cause, error.hint)
    os._exit(0)


if __name__ == "__main__":
    main()

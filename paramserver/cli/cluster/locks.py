"""Implements `paramserver lock NAME -- COMMAND` and `paramserver locks`.

This module acquires and lists the locks. `lock_command` runs the user's command while a lock is held.
"""

from __future__ import annotations

import json
import math
import signal
import time
from typing import TYPE_CHECKING, Any, NoReturn

from paramserver.cli import codes, flags
from paramserver.cli.changes import ASK_TIMEOUT_S, LOOKING, SERVERS, Verb
from paramserver.cli.codes import CommandError
from paramserver.cli.connecting import connected
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape, listing
from paramserver.wire.locks import LEASE_MS_MAX, LEASE_MS_MIN

if TYPE_CHECKING:
    from paramserver.worker.api.client.locks import Lock

NAME = Flag("NAME", "the lock's name", flags.name_value, metavar="NAME", required=True)
TTL = Flag(
    "--ttl",
    "the lease: seconds until the lock expires if this process stops responding (default: the servers' --lease-ms)",
    flags.number(LEASE_MS_MIN / 1000, LEASE_MS_MAX / 1000),
    metavar="SECONDS",
)
TIMEOUT = Flag(
    "--timeout",
    "seconds to wait for the lock; 0 fails immediately if it is held (default: no limit)",
    flags.number(0, 86_400),
    metavar="SECONDS",
)
LEAVE_DAEMONS = Flag("--leave-daemons", "neither wait for nor stop processes that have called setsid")


def _interrupt(number: int, _: object) -> NoReturn:
    raise CommandError(f"stopped by {signal.Signals(number).name}", code=128 + number)


def _lock(values: flags.Values) -> int:
    from paramserver.cli.cluster import lock_command
    from paramserver.errors import DeadlineExceeded, LockLost

    for number in (signal.SIGTERM, signal.SIGHUP):  # on these signals, leave the lock's queue, as after Ctrl-C
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _interrupt)
    timeout = math.inf if values["timeout"] is None else values["timeout"]
    with connected(values, min(ASK_TIMEOUT_S, timeout or ASK_TIMEOUT_S)) as client:
        client.timeout = ASK_TIMEOUT_S
        try:
            with client.lock(values["NAME"], lease=values["ttl"], timeout=timeout) as lock:
                if not values.command:
                    return _hold(lock)
                return lock_command.run(lock, values.command, leave_daemons=values["leave_daemons"])
        except LockLost as error:
            raise CommandError(error.cause, lock_command.LOST_HINT, code=codes.UNREACHABLE) from None
        except DeadlineExceeded as error:
            if not error.why.startswith("held by "):
                raise
            raise CommandError(error.cause, error.hint, code=codes.REFUSED) from None


def _hold(lock: Lock) -> int:
    from paramserver.cli.cluster.lock_keeper import POLL_S

    try:
        print(lock.token, flush=True)
        while True:
            lock.check()
            time.sleep(POLL_S)
    except KeyboardInterrupt, CommandError:
        return codes.OK


def _list(values: flags.Values) -> int:
    from paramserver.worker.cluster.locks import list_locks

    with connected(values) as client:
        calls, catalogue = client._calls, client._catalogue
        found = calls.result(calls.start(list_locks(catalogue), None, "listing the locks", lambda: catalogue.problem))
    locks: list[dict[str, Any]] = []
    for lock in found.locks:
        queue = [{"client": one.client, "token": one.token, "lease_ends_ms": one.ends_in_ms} for one in lock.queue]
        locks.append({"name": lock.name, "holder": queue[0], "waiters": queue[1:]})
    barriers: list[dict[str, Any]] = [
        {
            "name": barrier.name,
            "parties": barrier.parties,
            "passed_step": barrier.passed_step if barrier.HasField("passed_step") else None,
            "waiting": [{"client": one.client, "step": one.step} for one in barrier.waiting],
        }
        for barrier in found.barriers
    ]
    if values["json"]:
        print(json.dumps({"locks": locks, "barriers": barriers}))
    else:
        tables = ("\n".join(lines) for lines in (_lock_lines(locks), _barrier_lines(barriers)) if lines)
        print("\n\n".join(tables) or "no locks or barriers")
    return codes.OK


def _lock_lines(locks: list[dict[str, Any]]) -> list[str]:
    rows = [
        (
            escape(lock["name"]),
            f"waiter {place}" if place else "holder",
            escape(one["client"]),
            str(one["token"]),
            f"{one['lease_ends_ms'] / 1000:.1f} s",
        )
        for lock in locks
        for place, one in enumerate([lock["holder"], *lock["waiters"]])
    ]
    return listing(("lock", "state", "client", "token", "lease left"), rows) if rows else []


def _barrier_lines(barriers: list[dict[str, Any]]) -> list[str]:
    rows = [
        (escape(barrier["name"]), str(barrier["parties"]), "-" if passed is None else str(passed), waiting)
        for barrier in barriers
        for passed in [barrier["passed_step"]]
        for waiting in [f"{escape(one['client'])} at step {one['step']}" for one in barrier["waiting"]] or ["-"]
    ]
    return listing(("barrier", "parties", "passed step", "waiting"), rows) if rows else []


LOCK = Verb(
    "Acquire a lock, run the command after -- while holding it, and release it.\n"
    "Without a command, print the fencing token and hold the lock until interrupted.",
    """\
The command gets PARAMSERVER_LOCK_NAME and PARAMSERVER_LOCK_TOKEN in its
environment, and the signals sent to this process. Its exit code is returned.
The lock is held until every process that the command started has exited.
If the lease cannot be renewed, the command gets SIGTERM, then SIGKILL before
the lease expires, and the exit code is 69. If --timeout passes while another
client holds the lock, the exit code is 3.

example:
  paramserver lock nightly --servers 127.0.0.1:7101 -- ./export.sh
""",
    (NAME, SERVERS, TTL, TIMEOUT, LEAVE_DAEMONS),
    "lock",
    _lock,
    COMMAND="paramserver lock nightly --servers 127.0.0.1:7101 -- ./export.sh",
)
LIST = Verb(
    "List the holder and waiters of each lock, and the parties that wait at barriers.",
    "example:\n  paramserver locks --servers 127.0.0.1:7101\n",
    LOOKING,
    "locks",
    _list,
)

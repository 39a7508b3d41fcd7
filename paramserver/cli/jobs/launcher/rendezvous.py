"""Lets the launchers of one job find each other, using locks and barriers on the servers.

Each machine of a job runs one launcher, and this code runs in the launcher's helper process, the agent. A launch is one
run of the job, and its number N is the same on all machines. In the following names, JOB is --rdzv-id and K is a
machine's node rank (its number in the job).

- Each launcher holds the lock `JOB.node-K`, under a client name that contains its host and flags. So the list of locks
  shows which machines are present and whether their flags agree.
- Each launcher also holds the lock `JOB.launch-N.K` until it begins to stop. A launcher that starts later reads N from
  these lock names.
- Clients wait at a barrier with a number, called the step. The barrier remembers the last step at which it opened. When
  machine K finishes launch N, it opens the one-party barrier `JOB.left-K` at step N. That barrier therefore records the
  last launch that the machine has finished.
- In the same way, the barrier `JOB.ran-K.C` records the last launch in which machine K has run the command with the
  checksum C.
- If the launchers run the servers themselves, no launcher stops its server until all have reached the barrier
  `JOB.finished`.
- With --restart-together, node rank 0 publishes the address of its `coordinator` by holding the lock
  `JOB.at HOST PORT TOKEN`.

A launcher supervises only its own machine, because a master would be a single point of failure (J7 separate-launches).
Workers start without waiting for all machines, which would block elastic training. The agent is a separate process,
because gRPC starts threads and the launcher forks.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from queue import Empty, SimpleQueue

from paramserver.admin import status
from paramserver.cli import codes
from paramserver.cli.codes import CommandError
from paramserver.cli.jobs.launcher.addresses import own_address
from paramserver.cli.jobs.launcher.watchdog import statuses
from paramserver.cli.text import escape
from paramserver.common.conditions import Condition
from paramserver.common.errors import CLOSED_CAUSE
from paramserver.errors import DeadlineExceeded, FailedPrecondition, LockLost, ParameterServerError
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.api.client.client import Client, connect, waits_for_opening
from paramserver.worker.api.client.locks import Lock
from paramserver.worker.cluster.locks import list_locks

LEASE_S = 4.0
RENEWALS = 3
"""A lock holder counts as alive after its lease has been extended this many times.

One extension is not enough, because a leader election also extends the lease of a dead holder.
"""
CALL_S = 3.0
POLL_S, STAY_POLL_S = 0.2, 1.0
REPORT_AFTER_S = 5.0
"""A missing machine is reported only after this long, because machines never start at exactly the same time."""
DEPARTURE_S = 3.0
"""How long a server stays up after the final barrier or a stop signal, so that other launchers can release locks."""
RANK_LEASE_S = 15.0
"""How long a replacement machine waits for the previous machine's workers to lose their ranks in the model.

A worker holds its rank under a lease, which lasts 10 s by default.
"""


@dataclass(frozen=True, slots=True)
class JobSettings:
    servers: list[str]
    colocated: bool
    """True if the launchers run the servers themselves (--hosts)."""
    nodes: int
    node_rank: int
    job_id: str
    launcher: str
    flags: str
    timeout_s: float
    ranks: int
    """The number of ranks that the job's models have."""
    sessions: list[str]
    """The session files of this machine's workers."""
    launch: int = 0
    """The launch to rejoin if the agent was restarted. It is 0 when the launcher starts its first agent."""
    together: bool = False
    coordinator: str = ""
    """The port and the token of the coordinator, if this launcher runs it."""
    command: int = 0
    """A checksum of the workers' command."""
    awaits_opening: bool = False
    """True if `timeout_s` does not run while the cluster is closed."""


@dataclass(frozen=True, slots=True)
class Holder:
    """The launcher that holds the lock on a node rank, with its fencing token and its remaining lease."""

    launcher: str
    flags: str
    token: int
    lease_ms: int


class Rendezvous:
    """This machine's membership in a job. Call `join`, `stay` and `leave` in that order."""

    def __init__(
        self, settings: JobSettings, say: Callable[[str], None], located: Callable[..., None] = lambda *_: None
    ) -> None:
        """`located` receives the host, port and token of each new coordinator, or nothing when it has left."""
        self._settings, self._say, self._located = settings, say, located
        self._address_lock: Lock | None = None
        self._coordinator = ""
        self._stopping_since_s = 0.0
        self._started_s = time.monotonic()
        self._client: Client
        self._lock: Lock
        self.launch = settings.launch
        self._launch_lock: Lock | None = None
        self._left = f"{settings.job_id}.left-{settings.node_rank}"
        self._barrier, self._passed = f"{settings.job_id}.finished", 0
        self._present: dict[int, Holder] = {}
        self._absent: set[int] = set()
        """The node ranks whose absence has been reported."""
        self._reported: set[str] = set()

    def join(self) -> None:
        """Acquire the lock on this machine's node rank, and compare its flags with those of earlier launchers.

        Raises `CommandError` if the node rank is taken, the flags differ or the servers stay unreachable.
        """
        own = self._settings
        while True:
            try:
                if not hasattr(self, "_client"):
                    self._client = connect(own.servers, name=f"{own.launcher} with {own.flags}", timeout=CALL_S)
                if not (hasattr(self, "_lock") and self._lock.held):
                    self._acquire()
                self._check_flags()
                self._join_launch()
                self._await_free_ranks()
                break
            except ParameterServerError as error:
                self._explain_wait(error)
                time.sleep(POLL_S)
        self._started_s = time.monotonic()
        self._say(f"node rank {own.node_rank} of {own.nodes} has joined job {own.job_id!r}")

    def stay(self, orders: SimpleQueue[tuple[bool, float] | None]) -> tuple[bool, float]:
        """Keep the node rank and report machines that join or leave, until the launcher asks the agent to leave.

        Return the launcher's request from `orders`, which holds the arguments for `leave`. Before that, None announces
        that the workers are stopping. Raise `CommandError` if another launcher has taken the node rank.
        """
        while True:
            with contextlib.suppress(ParameterServerError):
                self._poll_machines()
                if self._settings.together:
                    self._locate_coordinator()
            with contextlib.suppress(Empty):
                searching = self._settings.together and not self._coordinator
                if order := orders.get(timeout=POLL_S if searching else STAY_POLL_S):
                    return order
                self._stopping_since_s, lock, self._launch_lock = time.monotonic(), self._launch_lock, None
                if lock is not None:
                    with contextlib.suppress(LockLost):
                        lock.release()

    def leave(self, finished: bool, grace_s: float) -> None:
        """Release the locks. If the launchers run the servers, also wait while other machines need this one's server.

        If this machine's workers have `finished`, that wait lasts until the other machines' workers finish too. If they
        have not, it lasts at most `grace_s` seconds. With --restart-together, the other launchers wait for this machine
        to return, so it waits only for those that are stopping too.
        """
        serves = self._settings.colocated
        if finished:
            with contextlib.suppress(ParameterServerError):
                self._client.barrier(self._left, parties=1, step=self.launch)
        if finished and serves:
            self._await_the_others()
        departure_s = (self._stopping_since_s or time.monotonic()) + DEPARTURE_S
        end_s = departure_s if finished else time.monotonic() + grace_s
        for lock in filter(None, (self._address_lock, self._launch_lock, self._lock)):
            with contextlib.suppress(LockLost):
                lock.release()
        while serves and time.monotonic() < end_s:
            with contextlib.suppress(ParameterServerError):
                if not (holders := self._holders()):
                    return
                if self._settings.together and time.monotonic() > departure_s and not self._any_stopping(holders):
                    return
            if not finished and not self._majority_is_up():
                return
            time.sleep(POLL_S)

    # --- locks

    def _locks(self) -> pb.ListLocksResponse:
        calls, catalogue = self._client._calls, self._client._catalogue
        return calls.result(calls.start(list_locks(catalogue), CALL_S, "listing the machines"))

    def _join_launch(self) -> None:
        """Adopt the number of a running launch or start a new launch, and advertise the number in a lock name."""
        if self._stopping_since_s or (self._launch_lock is not None and self._launch_lock.held):
            return
        own, prefix = self._settings, f"{self._settings.job_id}.launch-"
        with self._client.lock(f"{own.job_id}.launch", lease=LEASE_S) as turn:
            found, pattern = self._locks(), re.compile(rf"{re.escape(prefix)}(\d+)\.\d+")
            running = (int(match[1]) for one in found.locks if one.queue and (match := pattern.fullmatch(one.name)))
            # Do not rejoin a launch that this machine has finished, even if slower machines are still in it.
            finished = max([0, *(one.passed_step for one in found.barriers if one.name == self._left)])
            launch = self.launch or max((one for one in running if one > finished), default=turn.token)
            if not self.launch:
                self._record_command(launch, found)
            self.launch = launch
            lock = self._client.lock(f"{prefix}{self.launch}.{own.node_rank}", lease=LEASE_S, timeout=2 * LEASE_S)
            lock.acquire()
            self._launch_lock = lock

    def _record_command(self, launch: int, found: pb.ListLocksResponse) -> None:
        """Raise FailedPrecondition if this node rank has run another command in the launch, so that `join` waits.

        Different machines may run different commands, for example with their own data paths, so that is only reported.
        """
        own = self._settings
        prefix, suffix = f"{own.job_id}.ran-", f".{own.command:08x}"
        ran = (one.name for one in found.barriers if one.name.startswith(prefix) and one.passed_step == launch)
        differing = [name[len(prefix) : -len(suffix)] for name in ran if not name.endswith(suffix)]
        if str(own.node_rank) in differing:
            cause = f"job {own.job_id!r} is still running another command; stop it, or choose another --rdzv-id"
            self._report(f"waiting, because {cause}")
            raise FailedPrecondition(cause)
        if differing:
            self._report(
                f"warning: node rank {differing[0]} of job {own.job_id!r} runs another command than this machine; if "
                "these are two jobs, stop them and give each its own --rdzv-id"
            )
        self._client.barrier(f"{prefix}{own.node_rank}{suffix}", parties=1, step=launch)

    def _locate_coordinator(self) -> None:
        """Publish the address of this launcher's coordinator, if it has one, and report the newest address."""
        own = self._settings
        prefix = f"{own.job_id[:100]}.at "  # a lock name has at most 200 characters
        if own.coordinator and not (self._address_lock and self._address_lock.held):
            address = self._coordinator or f"{own_address(own.servers)} {own.coordinator}"
            self._address_lock = self._client.lock(prefix + address, lease=LEASE_S, timeout=2 * LEASE_S)
            self._address_lock.acquire()
        held = {one.name: one.queue[0].client for one in self._locks().locks if one.queue}
        found = ""
        for name, client in held.items():
            current = name.startswith(prefix) and client == held.get(f"{own.job_id}.node-0")
            # A container that returns with the same host name and process ID must ignore its own earlier address.
            if current and name.endswith(own.coordinator):
                found = name.removeprefix(prefix)
        if found != self._coordinator:
            self._coordinator = found
            self._located(*found.split())

    def _holders(self) -> dict[int, Holder]:
        found = self._locks()
        self._passed = max([0, *(one.passed_step for one in found.barriers if one.name == self._barrier)])
        holders = {}
        for lock in found.locks:
            job_id, _, number = lock.name.rpartition(".node-")
            if job_id == self._settings.job_id and number.isdecimal() and lock.queue:
                launcher, _, flags = escape(lock.queue[0].client, 200).partition(" with ")
                holders[int(number)] = Holder(launcher, flags, lock.queue[0].token, lock.queue[0].ends_in_ms)
        return holders

    def _any_stopping(self, node_ranks: Iterable[int]) -> bool:
        held = {one.name for one in self._locks().locks if one.queue}
        return any(f"{self._settings.job_id}.launch-{self.launch}.{one}" not in held for one in node_ranks)

    def _is_alive(self, node_rank: int, holder: Holder) -> bool:
        """Wait until a lock holder has renewed its lease `RENEWALS` times. Return False if it loses the lock."""
        renewals = 0
        while renewals < RENEWALS:
            time.sleep(POLL_S)
            now = self._holders().get(node_rank)
            if now is None or now.token != holder.token:
                return False
            renewals, holder = renewals + (now.lease_ms > holder.lease_ms), now
        return True

    def _acquire(self) -> None:
        own = self._settings
        while True:
            holder = self._holders().get(own.node_rank)
            if holder is not None and self._is_alive(own.node_rank, holder):
                raise CommandError(
                    f"node rank {own.node_rank} of job {own.job_id!r} is in use by the launcher on {holder.launcher}, "
                    f"so the launcher on {own.launcher} cannot use it",
                    "give each machine its own --node-rank, and each job its own --rdzv-id",
                    code=codes.REFUSED,
                )
            lock = self._client.lock(f"{own.job_id}.node-{own.node_rank}", lease=LEASE_S, timeout=0)
            try:
                lock.acquire()
            except DeadlineExceeded:
                continue
            except FailedPrecondition as error:
                hint = "upgrade all servers; with an access token, choose a --rdzv-id that its --model pattern allows"
                raise CommandError(f"cannot register this machine: {error.cause}", hint, code=codes.REFUSED) from None
            self._lock = lock
            return

    def _check_flags(self) -> None:
        own = self._settings
        for node_rank, other in self._holders().items():
            if other.flags != own.flags and other.token < self._lock.token and self._is_alive(node_rank, other):
                with contextlib.suppress(LockLost):
                    self._lock.release()
                raise CommandError(
                    f"the launcher on {own.launcher} has {own.flags}, but node rank {node_rank} on {other.launcher} "
                    f"has {other.flags}",
                    "pass the same values on every machine, and give each job its own --rdzv-id; no worker was started",
                    code=codes.USAGE,
                )

    def _await_free_ranks(self) -> None:
        """Wait until the workers that previously ran under this node rank have lost the leases on their ranks.

        A new worker can take over a rank immediately only if it has the previous worker's session file. Without that
        file, for example on a replacement machine, the new worker cannot open the model until the old lease expires.
        """
        own, end_s = self._settings, time.monotonic() + RANK_LEASE_S
        count = own.ranks // own.nodes
        ranks = [own.node_rank * count + local for local in range(count) if not os.path.exists(own.sessions[local])]
        hosts = {one.launcher.partition(" ")[0] for rank, one in self._holders().items() if rank != own.node_rank}

        def is_ours(model: pb.ModelState) -> bool:
            trained_there = any(one.client.rpartition("-")[0] in hosts for one in model.ranks)
            return len(model.ranks) == own.ranks and (own.colocated or trained_there)

        while ranks and time.monotonic() < end_s:
            models = [model for node in statuses(own.servers) for model in node.models if is_ours(model)]
            if not any(model.ranks[rank].held for model in models for rank in ranks):
                return
            self._report(f"waiting until the leases of node rank {own.node_rank}'s previous workers have expired")
            time.sleep(POLL_S)

    def _poll_machines(self) -> None:
        """Report machines that have joined or left, and reacquire the node rank's lock if its lease has expired."""
        own = self._settings
        if not self._lock.held:
            with contextlib.suppress(LockLost):
                self._lock.release()
            self._acquire()
        self._join_launch()
        before, self._present = self._present, {}
        for node_rank, holder in self._holders().items():
            if holder.flags == own.flags:
                self._present[node_rank] = holder
            else:
                self._report(
                    f"node rank {node_rank} on {holder.launcher} has {holder.flags}, but this machine has {own.flags}"
                )
        for node_rank in set(range(own.nodes)) - {own.node_rank}:
            if node_rank in self._present:
                if node_rank in self._absent:
                    self._absent.remove(node_rank)
                    self._say(f"node rank {node_rank} has joined from {self._present[node_rank].launcher}")
            elif node_rank in before:
                self._absent.add(node_rank)
                self._say(
                    f"node rank {node_rank} on {before[node_rank].launcher} has left; unless it has finished, run the "
                    "same command there or on a replacement machine"
                )
            elif node_rank not in self._absent and time.monotonic() - self._started_s > REPORT_AFTER_S:
                self._absent.add(node_rank)
                self._say(f"waiting for {self._called(node_rank)}: its launcher has not started")

    def _await_the_others(self) -> None:
        own, step, complete_s, told = self._settings, None, time.monotonic(), False
        while True:
            with contextlib.suppress(ParameterServerError):
                # All launchers must wait at the barrier with the same step number. Each takes the last step at which
                # the barrier opened, and adds one. They get the same number, because the barrier cannot open again
                # until all of them have arrived.
                if step is None:
                    self._holders()
                    step = self._passed + 1
                with contextlib.suppress(DeadlineExceeded):
                    self._client.barrier(self._barrier, parties=own.nodes, step=step, timeout=REPORT_AFTER_S)
                    return
                if not told:
                    told = True
                    self._say("this machine's workers have finished; its server keeps running until the others finish")
                self._poll_machines()
                if self._passed >= step:
                    return
                if len(self._present) == own.nodes:
                    complete_s = time.monotonic()
            if not self._majority_is_up() and time.monotonic() - complete_s > 3 * REPORT_AFTER_S:
                self._say("a majority of the servers is down, so this machine no longer waits for the others")
                return
            if time.monotonic() - complete_s > own.timeout_s:
                missing = ", ".join(self._called(one) for one in range(own.nodes) if one not in self._present)
                self._say(f"warning: stopping after --join-timeout {own.timeout_s:g} s without {missing or 'servers'}")
                return
            time.sleep(POLL_S)

    # --- reporting why the launcher is waiting

    def _called(self, node_rank: int) -> str:
        own = self._settings
        known = own.colocated and node_rank < len(own.servers)
        return f"node rank {node_rank}" + (f" at {own.servers[node_rank]}" if known else "")

    def _report(self, line: str) -> None:
        if line not in self._reported:
            self._reported.add(line)
            self._say(line)

    def _majority_is_up(self) -> bool:
        return len(status.reached(status.ask_all(self._settings.servers))) > len(self._settings.servers) // 2

    def _explain_wait(self, error: ParameterServerError) -> None:
        """Report why the servers are not ready. Raise `CommandError` if this machine should give up."""
        if self._settings.awaits_opening and hasattr(self, "_client") and waits_for_opening(self._client):
            self._report(f"waiting for the servers: {CLOSED_CAUSE}")
            self._started_s = time.monotonic()
            return
        own, waited_s = self._settings, time.monotonic() - self._started_s
        problems, mismatches = self._host_problems() if own.colocated else ({}, set())
        for node_rank, problem in problems.items():
            if node_rank in mismatches or waited_s > REPORT_AFTER_S:
                self._report(f"waiting for {self._called(node_rank)}: {problem}")
        if not problems and waited_s > REPORT_AFTER_S and not self._reported:
            self._report(f"waiting for the servers: {error.cause}")
        outvoted = len(mismatches) > len(own.servers) // 2
        if outvoted or waited_s > own.timeout_s:
            causes = "; ".join(f"{self._called(one)}: {problem}" for one, problem in problems.items()) or error.cause
            within = "" if outvoted else f" in {own.timeout_s:g} s"
            raise CommandError(
                f"the launcher on {own.launcher} could not join{within}: {causes}",
                "run the same command with the same secret on every machine; no worker was started here",
                code=codes.USAGE if outvoted else codes.UNREACHABLE,
            )

    def _host_problems(self) -> tuple[dict[int, str], set[int]]:
        """Return a map from node ranks to the problems with their servers.

        Also return the set of node ranks whose cluster or TLS settings differ from this machine's.
        """
        answers = dict(enumerate(status.ask_all(self._settings.servers)))
        cluster = getattr(answers.get(self._settings.node_rank), "cluster", None)
        problems, mismatches = {}, set()
        for node_rank, answer in answers.items():
            if isinstance(answer, status.NodeReport):
                if cluster is None or answer.cluster == cluster:
                    continue
                problems[node_rank] = "it belongs to another cluster, because its --hosts or its directory differ"
            elif node_rank == self._settings.node_rank:
                problems[node_rank] = f"this machine's server does not respond yet ({answer.cause})"
                continue
            elif answer.condition == Condition.ONE_SIDED_TLS:
                problems[node_rank] = "only one of the two machines has --no-tls"
            elif answer.condition == Condition.UNTRUSTED_PEER:
                problems[node_rank] = f"its secret differs from this machine's ({answer.cause})"
            else:
                problems[node_rank] = f"its launcher has not started or is unreachable ({answer.cause})"
                continue
            mismatches.add(node_rank)
        return problems, mismatches

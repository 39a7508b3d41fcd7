"""Runs this machine's workers, restarts those that fail, forwards signals to them, and stops them together.

`Job` is a single-threaded event loop with these guarantees:

- No worker, and no descendant of a worker, survives the end of `Job.run`. This holds even if the launcher is killed.
- A rank restarts only after all processes of its previous run have exited.
- There are at most `max_restarts` restarts in total or within the restart window, and none after the job has begun to
  stop.

This module knows nothing about servers or other machines. The code for those plugs in through `ChildService`.
"""

from __future__ import annotations

import contextlib
import os
import resource
import secrets
import selectors
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from types import FrameType
from typing import BinaryIO, Protocol

from paramserver.cli.jobs.launcher import guard, standby
from paramserver.cli.jobs.launcher.finished import ADVICE, FinishedRanks
from paramserver.cli.jobs.launcher.job_setup import JobSetup
from paramserver.cli.jobs.launcher.restarts import Restarts
from paramserver.cli.jobs.launcher.workers import READ_BYTES, Worker, how_it_ended
from paramserver.common import rehearsal, stop_notes
from paramserver.processes import tree

STOPPING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
"""Schedulers send these signals to announce a preemption. The launcher forwards them, and the job continues."""
TICK_S = 0.2
ENDING_TICK_S = 0.02
"""The polling interval while a worker's descendants are exiting."""
STACK_S = 2.0
"""The time that a hung worker gets to print its stack before it is killed."""


class ChildService(Protocol):
    """Manages child processes of the launcher that are not workers, such as servers."""

    def pids(self) -> set[int]: ...

    def supervise(self, job: Job) -> None:
        """Check on the processes without blocking. The job calls this at least every `TICK_S` seconds."""


class Job:
    """Supervises the workers. Call `run` once, on the main thread. `say` receives a log line for each event."""

    def __init__(
        self,
        setup: JobSetup,
        outputs: Sequence[BinaryIO],
        say: Callable[[str], None],
        services: Sequence[ChildService] = (),
    ) -> None:
        self.code: int | None = None
        """The launcher's exit code. It is None until the job begins to stop."""
        self.deadline_s: float | None = None
        """The monotonic time at which the grace period ends, if a signal stopped the job."""
        self._setup, self._outputs, self._say, self._services = setup, outputs, say, services
        self._id = secrets.token_hex(8)
        self._selector = selectors.DefaultSelector()
        self._starters: list[standby.Starter] = []
        self._workers: dict[int, Worker] = {}
        """The workers by local rank. A worker stays in this map until its descendants have exited too."""
        self._due: dict[int, str] = {}
        """The local ranks that are waiting for a restart, each with the log line to print for it."""
        self._restarts = Restarts(setup.max_restarts, setup.restart_window_s)
        self._finished, self._say_once = FinishedRanks(setup), cache(say)
        self._received: list[signal.Signals] = []
        self._child_exited = False
        self._foreign: set[int] = set()
        """The children of this process that do not belong to any worker, and must not be treated as orphans."""

    def run(self) -> int:
        """Run the workers until all have exited, and return the launcher's exit code.

        The code is 0 on success, or 128 + N if signal N stopped the job. If a worker fails when no restart is left, the
        code is the exit code of the first such worker.
        """
        sessions = self._session_versions()
        with self._selector, self._signals(), self._guarded() as directory:
            try:
                self._start_all(directory)
                while self._unfinished():
                    self._turn()
            finally:
                self._kill_all()
        if self.code is None:
            self._warn_about_unused_sessions(sessions)
        return self.code or 0

    def fail(self, code: int, cause: str) -> None:
        """Stop the workers and make `run` return `code`. This does nothing if the job is already stopping."""
        if self.code is None:
            self.code = code
            running = sum(worker.code is None for worker in self._workers.values())
            self._say(f"{cause}{f' stopping {_workers(running)}' if running else ' no other worker is running'}")
            self._stop(signal.SIGTERM)

    def abort_hung(self, local: int, waited_s: float, cause: str) -> None:
        """Make a hung worker print its Python stack and abort.

        `waited_s` is how long the other ranks have waited for it. A worker that started less than `waited_s` seconds
        ago is left alone.
        """
        worker, now_s = self._workers.get(local), time.monotonic()
        if worker is None or worker.kill_at_s is not None or now_s - worker.started_s < waited_s:
            return
        self._say(f"watchdog: rank {worker.rank} on {socket.gethostname()} hangs: {cause}; its Python stack follows")
        for hung in self._workers.values() if self._setup.master_port else [worker]:
            members = self._members(hung, tree.table())
            for pid in members:
                with contextlib.suppress(OSError):
                    resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0))
            tree.send(members, signal.SIGABRT)
            tree.send(members, signal.SIGCONT)
            hung.kill_at_s, hung.aborted = now_s + STACK_S, True

    # --- the event loop

    def _start_all(self, directory: Path) -> None:
        setup, say_once = self._setup, cache(self._say)
        wanted = setup.warm and setup.max_restarts > 0
        obstacle = standby.obstacle(setup.command) if wanted else ""
        for local in range(setup.workers):
            record = directory / f"imports-{local}" if wanted and not obstacle else None
            environment = partial(setup.environment, local, base={**os.environ, guard.MARK: f"{self._id}:{local}"})
            starter = standby.Starter(setup.rank(local), setup.command, environment, record, self._selector, say_once)
            self._starters.append(starter)
        self._start_workers()
        if obstacle:
            self._say(f"restarts are cold: {obstacle}")

    def _start_workers(self) -> None:
        for local in range(self._setup.workers):
            self._start(local)
        self._announce()

    def _announce(self) -> None:
        setup = self._setup
        pids = ", ".join(str(worker.process.pid) for worker in self._workers.values())
        self._say(f"{_workers(setup.workers)}, process{'es' * (setup.workers > 1)} {pids}")
        if setup.gpus is not None:
            self._say(setup.gpus)

    def _unfinished(self) -> bool:
        return bool(self._workers)

    def _wants_standby(self, local: int) -> bool:
        may_restart = self._setup.restart_window_s is not None or not self._restarts.exhausted
        return self.code is None and may_restart and local in self._workers

    def _turn(self) -> None:
        self._wait()
        self._forward_signals()
        for service in self._services:
            service.supervise(self)
        for local, worker in self._workers.items():
            if worker.code is None and (code := worker.process.code()) is not None:
                self._exited(local, worker, code)
            elif worker.code is None and (awaited := self._finished.awaited_by(local)):
                self._say_once(f"rank {worker.rank} waits for {awaited}; {ADVICE}")
        if self._child_exited or any(worker.kill_at_s is not None for worker in self._workers.values()):
            self._child_exited = False
            self._collect()
        self._advance()
        for local, starter in enumerate(self._starters):
            if self._wants_standby(local):
                starter.tend()
            elif local not in self._due:
                starter.close()

    def _wait(self) -> None:
        ending = any(worker.kill_at_s is not None for worker in self._workers.values())
        for key, _ in self._selector.select(ENDING_TICK_S if ending else TICK_S):
            if isinstance(key.data, Worker):
                if key.data.forward(key.fd) == 0:
                    self._selector.unregister(key.fd)
            elif key.data is not None:
                with contextlib.suppress(BlockingIOError):
                    os.read(key.fd, READ_BYTES)

    # --- workers

    def _start(self, local: int) -> None:
        rank, logs = self._setup.rank(local), self._setup.log_folder
        self._finished.forget_wait(local)
        stop_notes.write(self._setup.session_file(local), "")
        worker = Worker(rank, self._starters[local].start, logs and logs / f"rank{rank}.log", self._outputs)
        self._workers[local] = worker
        for pipe in worker.pipes:
            self._selector.register(pipe, selectors.EVENT_READ, worker)

    def _exited(self, local: int, worker: Worker, code: int) -> None:
        worker.code, now_s, setup = code, time.monotonic(), self._setup
        how = f"rank {worker.rank} {how_it_ended(code)} after {now_s - worker.started_s:.1f} s"
        if self.code is None and local not in self._due:
            self._record_exit(worker, code)
        if code == 0:
            self._finished.add(local)
        if code == 0 or self.code is not None or local in self._due:
            self._retire(worker, code)
        elif obstacle := self._restart_obstacle():
            self.fail(128 - code if code < 0 else code, f"{how}: {obstacle},")
        elif awaited := self._finished.awaited_by(local):
            self._say_once(f"rank {worker.rank} waits for {awaited}; {ADVICE}")
            self.fail(128 - code if code < 0 else code, f"{how}: no restart, because it would wait again,")
        elif self._restarts.exhausted:
            if self._restarts.total:
                self._say("read the output before the first restart, because later errors may only be its consequences")
            self.fail(128 - code if code < 0 else code, f"{how}: restart limit of {self._restarts.limit} reached,")
        else:
            self._restarts.add()
            self._due |= dict.fromkeys(range(setup.workers) if setup.master_port else (), "")
            self._due[local] = f"{how}: {self._restarts}"
            for one in (self._workers[due] for due in self._due if due in self._workers):
                # The worker has exited, but its descendants may still be running. Normally they are killed at once.
                # After a recent preemption warning, they get the rest of the grace period, because one of them may
                # still be saving a checkpoint. That happens if the worker was only a wrapper script.
                if one.kill_at_s is None:
                    one.kill_at_s = now_s if one.warned_s is None else one.warned_s + setup.grace_s

    def _restart_obstacle(self) -> str:
        """Return why the job must not restart, if a worker of this machine has reported that."""
        return stop_notes.read(map(self._setup.session_file, range(self._setup.workers)))

    def _record_exit(self, worker: Worker, code: int) -> None:
        """Tell a rehearsal about an exit that the launcher has not caused."""
        rehearsal.append(rehearsal.EXITS, rehearsal.Exit(worker.rank, code, how_it_ended(code)))

    def _retire(self, worker: Worker, code: int) -> None:
        """Note an exit that causes no restart, and stop the worker's descendants."""
        worker.code = code
        if worker.kill_at_s is None:
            worker.kill_at_s = time.monotonic() + self._setup.grace_s
            self._ask_to_stop(worker, signal.SIGTERM, tree.table())

    def _advance(self) -> None:
        """Start the workers that are due for a restart."""
        group = self._setup.master_port is not None
        ready = [] if group and self._workers else [local for local in self._due if local not in self._workers]
        for local in ready:
            self._start(local)
        for local in ready:
            if line := self._due.pop(local):
                started = ready if group else [local]
                pids = ", ".join(str(self._workers[one].process.pid) for one in started)
                warm = " (warm)" * all(self._starters[one].warm for one in started)
                self._say(f"{line}, {'the process group is now processes' if group else 'process'} {pids}{warm}")

    def _orphans(self, processes: tree.Table) -> set[int]:
        """Return the orphaned descendants of workers that the launcher has adopted as its children."""
        known = self._foreign.union(*(service.pids() for service in self._services))
        known |= {worker.process.pid for worker in self._workers.values()}
        known |= {starter.standby.pid for starter in self._starters if starter.standby}
        own, session = os.getpid(), os.getsid(0)
        return {pid for pid, one in processes.items() if one.parent == own and one.session != session} - known

    def _members(self, worker: Worker, processes: tree.Table) -> set[int]:
        """Return the running processes of a worker.

        If only one worker remains, all orphans count as its processes, including those whose origin is unknown.
        """
        leader, mark = worker.process.pid, f"{self._id}:{worker.rank - self._setup.rank(0)}"
        orphans = self._orphans(processes)
        if len(self._workers) > 1:
            orphans = {pid for pid in orphans if processes[pid].session == leader or guard.mark_of(pid) == mark}
        return tree.running(processes, {leader, *orphans})

    def _collect(self) -> None:
        """Reap orphans, kill workers that are past their deadline, and remove workers that have no process left."""
        processes, overdue = tree.table(), []
        for pid in self._orphans(processes):
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        for local, worker in list(self._workers.items()):
            if worker.kill_at_s is None:
                continue
            members = self._members(worker, processes)
            if worker.code is not None and not members:
                # Scan again, because the first scan can miss a child that was forked just before its parent exited.
                if not self._members(worker, tree.table()):
                    self._forget(local)
            elif members and time.monotonic() >= worker.kill_at_s:
                tree.send(members, signal.SIGKILL)
                overdue += [str(worker.rank)] * (worker.asked_to_stop and not worker.killed)
                worker.killed = True
        if overdue:
            self._say(f"SIGKILL for rank {', '.join(overdue)}")

    def _forget(self, local: int) -> None:
        worker = self._workers.pop(local)
        worker.process.kill()
        for pipe in worker.pipes:
            with contextlib.suppress(KeyError):
                self._selector.unregister(pipe)
        worker.close()

    def _kill_all(self) -> None:
        for starter in self._starters:
            starter.close()
        for worker in self._workers.values():
            worker.process.kill()
        self._workers.clear()
        while orphans := self._orphans(tree.table()):
            for pid in orphans:
                try:
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)
                except OSError:  # the process runs as another user, so it cannot be killed
                    self._foreign.add(pid)

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[Path]:
        """Adopt orphaned processes, and start the guard process, which kills the workers if the launcher is killed.

        Yields a private temporary directory.
        """
        message = (
            f"paramserver launch: the launcher on {socket.gethostname()} (process {os.getpid()}) was killed, so its "
            "workers were killed too; run the same command again to resume"
        )
        with tempfile.TemporaryDirectory(prefix="paramserver-launch-") as directory:
            command = tree.helper_command(guard.__name__, self._id, directory, message)
            with subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True
            ) as process:
                self._foreign = {pid for pid, one in tree.table().items() if one.parent == os.getpid()}
                tree.adopt_orphans(True)
                try:
                    yield Path(directory)
                finally:
                    tree.adopt_orphans(False)
                    process.communicate(b".")

    # --- signals

    @contextlib.contextmanager
    def _signals(self) -> Iterator[None]:
        """Install signal handlers that wake the selector. Signals that are ignored, as under nohup, stay ignored."""
        read, write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._selector.register(read, selectors.EVENT_READ, "signals")
        numbers = [one for one in (*STOPPING, *WARNINGS) if signal.getsignal(one) is not signal.SIG_IGN]
        before = {number: signal.signal(number, self._note) for number in (*numbers, signal.SIGCHLD)}
        wakeup = signal.set_wakeup_fd(write, warn_on_full_buffer=False)
        try:
            yield
        finally:
            signal.set_wakeup_fd(wakeup)
            for number, handler in before.items():
                signal.signal(number, handler)
            os.close(read)
            os.close(write)

    def _note(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGCHLD:
            self._child_exited = True
        else:
            self._received.append(signal.Signals(number))

    def _forward_signals(self) -> None:
        received, self._received = self._received, []
        for number in received:
            forwarded = f"{number.name}: forwarded to {_workers(len(self._workers))}"
            if number in WARNINGS:
                self._say(forwarded)
                for worker in self._workers.values():
                    worker.warned_s = time.monotonic()
                    worker.process.signal(number)
            elif number == signal.SIGINT and self.code is not None:  # a second Ctrl-C kills at once
                self.deadline_s = 0.0
                for worker in self._workers.values():
                    worker.kill_at_s = 0.0
            else:
                if self.code is None:
                    self.code, self.deadline_s = 128 + number, time.monotonic() + self._setup.grace_s
                    self._say(forwarded + "; press Ctrl-C again to kill" * (number == signal.SIGINT))
                self._stop(number)

    def _stop(self, number: signal.Signals) -> None:
        self._due.clear()
        processes, kill_at_s = tree.table(), time.monotonic() + self._setup.grace_s
        for worker in self._workers.values():
            worker.kill_at_s = worker.kill_at_s or kill_at_s
            self._ask_to_stop(worker, number, processes)

    def _ask_to_stop(self, worker: Worker, number: int, processes: tree.Table) -> None:
        members, worker.asked_to_stop = self._members(worker, processes), True
        tree.send(members, number)
        tree.send(members, signal.SIGCONT)  # a suspended process must resume to handle the first signal

    # --- detecting workers that never connected

    def _session_versions(self) -> list[tuple[int, int] | None]:
        """Return the inode and modification time of each rank's session file, or None if it is missing.

        In this file, a worker's client stores the session that the servers gave it. The client replaces the file
        whenever it connects. An unchanged file therefore means that the worker never connected.
        """
        versions: list[tuple[int, int] | None] = []
        for local in range(self._setup.workers):
            try:
                status = self._setup.session_file(local).stat()
                versions.append((status.st_ino, status.st_mtime_ns))
            except OSError:
                versions.append(None)
        return versions

    def _warn_about_unused_sessions(self, before: Sequence[tuple[int, int] | None]) -> None:
        setup, versions = self._setup, self._session_versions()
        unused = [str(setup.rank(local)) for local, version in enumerate(versions) if version == before[local]]
        # If the workers form a torch.distributed process group (`master_port`), only the first of them connects. It is
        # then normal for the others to leave their session files unused.
        if (len(unused) == setup.workers and setup.nodes > 1) or (len(unused) > 1 and not setup.master_port):
            self._say(
                f"warning: ranks {', '.join(unused)} exited without using their session files. Unless the script "
                "passes its own servers or session file, it did not connect: each rank trained alone, probably on the "
                "same batches. Use paramserver.transformers.Trainer, paramserver.lightning.ParamServerStrategy or "
                "paramserver.torch.DistributedOptimizer, or keep DDP with paramserver.torch.Run and --restart-together"
            )


def _workers(count: int) -> str:
    return f"{count} worker{'s' * (count != 1)}"

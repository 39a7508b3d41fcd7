"""Runs N processes of one command: sets their environment, restarts those that die, and stops them all together.

Invariants: there is one thread, which waits only for pipes and signals; no worker runs on after `Job.run` has ended in
any way, nor after this process was killed (PR_SET_PDEATHSIG, for which `run` must be called on the main thread). Each
worker leads a session of its own: signals go to all its processes, and those that it leaves behind are killed when it
ends. All ranks together are restarted at most `max_restarts` times, and none once the job is being stopped. Must not
know: flags, servers, what the command is.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import selectors
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import IO, BinaryIO

from paramserver.cli import codes
from paramserver.cli.launch_lines import Lines

READ_BYTES = 1 << 16
DRAIN_BYTES = 1 << 20
"""How much is read from the pipe of a worker that has ended. It is more than a pipe holds, and there must be a limit: a
process that left the worker's session may keep the other end open for ever."""
PASSED_ON = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None)


@dataclass(frozen=True, slots=True)
class JobPlan:
    """`command[0]` is looked up on PATH. `grace_s`: time between the signal to stop and SIGKILL. `session_folder`: for
    the session files, one for each rank. `log_folder`: output goes to files there, and not to `out` and `error`.
    `gpus`: a line that says which rank has which GPU, printed when all have started."""

    command: tuple[str, ...]
    workers: int
    servers: str
    session_folder: Path
    max_restarts: int
    grace_s: float
    log_folder: Path | None = None
    gpus: str | None = None

    def session_file(self, rank: int) -> Path:
        return self.session_folder.absolute() / f"rank{rank}.session"

    def environment(self, rank: int, restarts: int, base: Mapping[str, str]) -> dict[str, str]:
        """The environment of worker `rank` after so many restarts: `base`, and what a launcher sets, by our names and
        by torchrun's."""
        count = str(self.workers)
        told = {
            "PARAMSERVER_SERVERS": self.servers,
            "PARAMSERVER_RANK": str(rank),
            "PARAMSERVER_RANKS": count,
            "PARAMSERVER_SESSION": str(self.session_file(rank)),
            "RANK": str(rank),
            "WORLD_SIZE": count,
            "LOCAL_RANK": str(rank),
            "LOCAL_WORLD_SIZE": count,
            "TORCHELASTIC_RESTART_COUNT": str(restarts),
            "TORCHELASTIC_MAX_RESTARTS": str(self.max_restarts),
        }
        usual = {"PYTHONUNBUFFERED": "1"}  # so that lines arrive as soon as they are printed
        if self.workers > 1:
            usual["OMP_NUM_THREADS"] = "1"  # as torchrun: N workers with a thread a core each get in each other's way
        return {**usual, **base, **told}


class Job:
    """Runs once. `say` is called with a line for each start and end. `supervise` is called whenever a child process
    may have exited; the job is stopped when it returns False."""

    def __init__(
        self,
        plan: JobPlan,
        out: BinaryIO,
        error: BinaryIO,
        say: Callable[[str], None],
        supervise: Callable[[], bool] = lambda: True,
    ) -> None:
        self._supervise = supervise
        self._plan = plan
        self._out = out
        self._error = error
        self._say = say
        self._selector = selectors.DefaultSelector()
        self._workers: dict[int, _Worker] = {}
        """The workers that are running, by rank."""
        self._restarts = [0] * plan.workers
        self._told: list[signal.Signals] = []
        """Signals that were received and are to be passed on."""
        self._code: int | None = None
        """The exit code, once the job has failed."""
        self._kill_at_s: float | None = None
        """Set when the job is being stopped."""

    def run(self) -> int:
        """Run until no worker is left. Returns 0, or the exit code of the first worker that failed for good, or 128 +
        the signal that ended the job."""
        sessions = self._session_versions()
        with self._selector, self._signals():
            try:
                for rank in range(self._plan.workers):
                    self._start(rank)
                pids = ", ".join(str(worker.process.pid) for worker in self._workers.values())
                self._say(f"{_workers(self._plan.workers)}, process{'es' * (self._plan.workers > 1)} {pids}")
                if self._plan.gpus is not None:
                    self._say(self._plan.gpus)
                while self._workers:
                    if not self._supervise() and self._code is None:
                        self._code = codes.UNREACHABLE
                        self._say(f"a majority of the servers is down: stopping {_workers(len(self._workers))}")
                        self._stop(signal.SIGTERM)
                    self._wait()
                    self._pass_on()
                    for worker in [one for one in self._workers.values() if one.ended()]:
                        self._end(worker)
                    if self._kill_at_s is not None and time.monotonic() >= self._kill_at_s:
                        self._kill()
            finally:
                for worker in list(self._workers.values()):
                    worker.kill()
        if self._code is None:
            self._warn_about_unused_sessions(sessions)
        return self._code or 0

    # --- workers that never connected

    def _session_versions(self) -> list[tuple[int, int] | None]:
        """Identifies each rank's session file. A client replaces the file whenever it connects."""
        versions: list[tuple[int, int] | None] = []
        for rank in range(self._plan.workers):
            try:
                status = self._plan.session_file(rank).stat()
                versions.append((status.st_ino, status.st_mtime_ns))
            except OSError:
                versions.append(None)
        return versions

    def _warn_about_unused_sessions(self, before: Sequence[tuple[int, int] | None]) -> None:
        unused = [str(rank) for rank, version in enumerate(self._session_versions()) if version == before[rank]]
        if len(unused) > 1:
            self._say(
                f"warning: ranks {', '.join(unused)} exited without using their session files. Unless the script "
                "passes its own servers or session file, it did not connect: each rank trained alone, probably on the "
                "same batches. Use paramserver.transformers.Trainer, paramserver.lightning.ParamServerStrategy or "
                "paramserver.torch.DistributedOptimizer"
            )

    # --- signals

    @contextlib.contextmanager
    def _signals(self) -> Iterator[None]:
        """While this is open, signals wake the selector. Those that are ignored stay so (nohup, background of a
        shell)."""
        read, write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._selector.register(read, selectors.EVENT_READ, None)
        numbers = [one for one in PASSED_ON if signal.getsignal(one) is not signal.SIG_IGN]
        before = {number: signal.signal(number, self._hear) for number in (*numbers, signal.SIGCHLD)}
        wakeup = signal.set_wakeup_fd(write, warn_on_full_buffer=False)
        try:
            yield
        finally:
            signal.set_wakeup_fd(wakeup)
            for number, handler in before.items():
                signal.signal(number, handler)
            os.close(read)
            os.close(write)

    def _hear(self, number: int, frame: FrameType | None) -> None:
        if number != signal.SIGCHLD:
            self._told.append(signal.Signals(number))

    def _pass_on(self) -> None:
        told, self._told = self._told, []
        for number in told:
            if number == signal.SIGINT and self._kill_at_s is not None:  # a second Ctrl-C
                self._kill()
                continue
            if self._code is None:
                self._code = 128 + number
                hint = "; press Ctrl-C again to kill" if number == signal.SIGINT else ""
                self._say(f"{number.name}: forwarded to {_workers(len(self._workers))}{hint}")
            self._stop(number)

    def _stop(self, number: signal.Signals) -> None:
        if self._kill_at_s is None:
            self._kill_at_s = time.monotonic() + self._plan.grace_s
        for worker in self._workers.values():
            worker.signal(number)
            worker.signal(signal.SIGCONT)  # a paused process would not handle the other one

    def _kill(self) -> None:
        if not self._workers:
            return
        ranks = ", ".join(str(rank) for rank in self._workers)
        self._say(f"SIGKILL for rank {ranks}")
        for worker in list(self._workers.values()):
            worker.kill()
            self._forget(worker)

    # --- workers

    def _start(self, rank: int) -> None:
        environment = self._plan.environment(rank, self._restarts[rank], os.environ)
        log = None if self._plan.log_folder is None else self._plan.log_folder / f"rank{rank}.log"
        worker = _Worker(rank, self._plan.command, environment, log, self._out, self._error)
        self._workers[rank] = worker
        for pipe in worker.pipes:
            self._selector.register(pipe, selectors.EVENT_READ, (worker, pipe))

    def _wait(self) -> None:
        left = None if self._kill_at_s is None else max(0.0, self._kill_at_s - time.monotonic())
        for key, _ in self._selector.select(left):
            if key.data is None:
                with contextlib.suppress(BlockingIOError):
                    os.read(key.fd, READ_BYTES)
                continue
            worker, pipe = key.data
            if worker.forward(pipe) == 0:
                self._selector.unregister(pipe)

    def _end(self, worker: _Worker) -> None:
        code = worker.kill()  # it has ended itself, but processes that it started may not have
        self._forget(worker)
        if code == 0 or self._kill_at_s is not None:
            return
        how = f"rank {worker.rank} {how_it_ended(code)} after {time.monotonic() - worker.started_s:.1f} s"
        made = sum(self._restarts)
        if made < self._plan.max_restarts:
            self._restarts[worker.rank] += 1
            self._start(worker.rank)
            pid = self._workers[worker.rank].process.pid
            self._say(f"{how}: restart {made + 1} of {self._plan.max_restarts}, process {pid}")
            return
        self._code = 128 - code if code < 0 else code
        rest = f"stopping {_workers(len(self._workers))}" if self._workers else "no other worker is running"
        self._say(f"{how}: restart limit of {self._plan.max_restarts} reached, {rest}")
        self._stop(signal.SIGTERM)

    def _forget(self, worker: _Worker) -> None:
        for pipe in worker.pipes:
            with contextlib.suppress(KeyError):
                self._selector.unregister(pipe)
        worker.close()
        del self._workers[worker.rank]


class _Worker:
    """One start of one rank."""

    def __init__(
        self,
        rank: int,
        command: Sequence[str],
        environment: Mapping[str, str],
        log: Path | None,
        out: BinaryIO,
        error: BinaryIO,
    ) -> None:
        self.rank = rank
        self.started_s = time.monotonic()
        parent = os.getpid()

        def tie() -> None:
            # Runs in the child before it executes the command. Safe, because this process has only one thread.
            _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() != parent:
                os._exit(1)  # it was killed before we asked

        with contextlib.ExitStack() as stack:
            file = None if log is None else stack.enter_context(log.open("ab"))
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if file is None else file,
                stderr=subprocess.PIPE if file is None else subprocess.STDOUT,
                env=environment,
                start_new_session=True,  # Ctrl-C is for us: we pass it on
                preexec_fn=tie,
                bufsize=0,
            )
        prefix = f"[{rank}] ".encode()
        self._lines: dict[IO[bytes], Lines] = {
            pipe: Lines(prefix, to)
            for pipe, to in ((self.process.stdout, out), (self.process.stderr, error))
            if pipe is not None
        }
        for pipe in self._lines:
            os.set_blocking(pipe.fileno(), False)

    @property
    def pipes(self) -> tuple[IO[bytes], ...]:
        return tuple(self._lines)

    def forward(self, pipe: IO[bytes]) -> int:
        """Pass on what is in the pipe now. Returns the number of bytes; 0 at the end of the pipe."""
        data = os.read(pipe.fileno(), READ_BYTES)
        self._lines[pipe].feed(data)
        return len(data)

    def ended(self) -> bool:
        """Whether the process has ended. It is not reaped here, so that its number is not given to another process
        yet."""
        if self.process.returncode is not None:
            return True
        return os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def signal(self, number: signal.Signals) -> None:
        if self.process.returncode is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.process.pid, number)

    def kill(self) -> int:
        """Kill its whole session, and reap it. Returns the exit status, negative for a signal."""
        self.signal(signal.SIGKILL)
        return self.process.wait()

    def close(self) -> None:
        """Forward what is still in the pipes."""
        for pipe, lines in self._lines.items():
            left = DRAIN_BYTES
            with contextlib.suppress(BlockingIOError):
                while left > 0 and (got := self.forward(pipe)):
                    left -= got
            lines.end()
            pipe.close()


def _workers(count: int) -> str:
    return f"{count} worker{'s' * (count != 1)}"


def how_it_ended(code: int) -> str:
    """Describe an exit status, which is negative for a signal."""
    return f"was killed by {_signal_name(-code)}" if code < 0 else f"exited with code {code}"


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"

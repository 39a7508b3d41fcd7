"""Starts and restarts the worker process of one rank, using a standby process where possible.

A cold start runs the command from scratch. A warm restart activates a standby, which is a spare process that has
already imported the worker's libraries. Both the worker and the standby load a hook, `hook/sitecustomize.py`. In the
worker, the hook records the imports. In the standby, it repeats them and then waits.

These rules keep warm restarts safe (J6 warm-equals-cold):

- Without the hook, a standby would run the script immediately. So a standby starts only after the worker has written to
  its record of imports, which proves that the command loads the hook.
- A standby is used only if the source files that the worker loaded have not changed.
- If a standby fails in any way, the restart is cold.
"""

from __future__ import annotations

import contextlib
import os
import re
import selectors
import shutil
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from paramserver.cli.jobs.launcher.hook import sitecustomize as hook
from paramserver.cli.jobs.launcher.workers import Process, Streams, how_it_ended, spawn
from paramserver.cli.text import escape

QUIET_S = 1.0
"""A standby starts only after its worker has imported nothing for this long, so that it does not slow the worker down.
"""
FORK_TIMEOUT_S = 10.0
DEATHS_MAX = 3
_PYTHON = re.compile(r"(python|pypy)[\d.]*t?")


def obstacle(command: Sequence[str]) -> str:
    """Return the reason why this command cannot be restarted warm, or "" if it can."""
    words = list(command)
    if not _PYTHON.fullmatch(os.path.basename(words[0])):
        words = []
        with contextlib.suppress(OSError), open(shutil.which(command[0]) or command[0], "rb") as file:
            if file.read(2) == b"#!":
                words = os.fsdecode(file.readline(256)).split()
        words = words[1:] if words and os.path.basename(words[0]) == "env" else words
        if not words or not _PYTHON.fullmatch(os.path.basename(words[0])):
            return f"{command[0]} is not a Python program; launch python directly for warm restarts"
    for word in words[1:]:
        if re.match(r"-[bBdiOPqsuvx]*[EIS]", word):
            return f"python {word} ignores the launcher's import hook"
        if not word.startswith("-") or word[:2] in ("-c", "-m"):
            break
    return ""


class Starter:
    """Starts the worker of one rank, and maintains its standby.

    Args:
        environment: Returns the rank's environment, given its number of restarts.
        record: The file in which the worker lists its imports. If None, every start is cold.
        say: Prints a log line. It must suppress duplicates, because this class may report the same line again.
    """

    def __init__(
        self,
        rank: int,
        command: Sequence[str],
        environment: Callable[[int], Mapping[str, str]],
        record: Path | None,
        selector: selectors.BaseSelector,
        say: Callable[[str], None],
    ) -> None:
        self.restarts = -1
        self.warm = False
        """True if the most recent start was warm."""
        self.standby: Process | None = None
        self._rank, self._command, self._environment = rank, command, environment
        self._record, self._selector, self._say = record, selector, say
        self._control: socket.socket | None = None
        self._deaths = 0
        self._variables: Mapping[str, str] = {}
        self._files: dict[str, str] = {}
        self._imports: list[list[str]] = []
        self._complete = self._busy = self._announced = False
        self._offset = self._imported = 0
        self._last, self._last_s = "", 0.0

    def prepare(self, restarts: int, variables: Mapping[str, str]) -> None:
        """Set the restart count of the next start, and the variables that differ at each start."""
        if restarts != self.restarts + 1:
            self.close()  # the standby's libraries may have read another count
        self.restarts, self._variables = restarts - 1, variables

    def start(self, streams: Streams) -> Process:
        self.restarts += 1
        self._read_record()
        edited = next((path for path, version in self._files.items() if hook.version(path) != version), None)
        if edited is not None:
            self._say(
                f"warning: {edited} changed on {socket.gethostname()} while rank {self._rank} ran: restart "
                f"{self.restarts} of this rank is cold and runs the new code, but running workers keep the old code"
            )
        process = self._activate(streams) if edited is None else None
        self.warm, self._last_s = process is not None, time.monotonic()
        return process or self._start_cold(streams)

    def tend(self) -> None:
        """Keep a standby running, and pass the worker's new imports to it. This method never blocks."""
        self._read_record()
        self._receive()
        quiet = self._last not in ("", "importing") and time.monotonic() - self._last_s >= QUIET_S
        if self.standby is None and quiet and self._deaths < DEATHS_MAX:
            self._start_standby()
        if self._control is None or self.standby is None or self._busy:
            return
        if self._imported < len(self._imports):
            self._busy = True
            with contextlib.suppress(OSError):  # if the standby has died, the next call reports it
                self._control.send(os.fsencode("\0".join(["import", *self._imports[self._imported]])))
        elif quiet and not self._announced:
            self._announced = True
            self._say(f"rank {self._rank} has a standby for warm restarts, process {self.standby.pid}")

    def close(self) -> None:
        """Kill the standby."""
        if (standby := self._detach()) is not None:
            standby.kill()

    def _hooked(self, restarts: int, control: int | str = "") -> dict[str, str]:
        environment = {**self._environment(restarts), **self._variables}
        if self._record is not None:
            paths = [os.path.dirname(hook.__file__), environment.get("PYTHONPATH")]
            environment["PYTHONPATH"] = os.pathsep.join(path for path in paths if path is not None)
            environment[hook.VARIABLE] = f"{os.getpid()}:{control}:{','.join(self._variables)}:{self._record}"
        return environment

    def _start_cold(self, streams: Streams) -> Process:
        self.close()
        scripts = [word for word in self._command[:3] if word.endswith((".py", ".sh")) and os.path.isfile(word)]
        self._files = {os.path.abspath(script): hook.version(script) for script in scripts[:1]}
        self._imports, self._complete, self._offset, self._last = [], False, 0, ""
        if self._record is not None:
            self._record.unlink(missing_ok=True)
        return spawn(self._command, self._hooked(self.restarts), streams)

    def _start_standby(self) -> None:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        # At startup, Python checks whether its output is a terminal, a pipe or a file. The standby may become a worker,
        # whose output is normally a pipe, so start the standby with a pipe too.
        read, write = os.pipe()
        try:
            environment = self._hooked(self.restarts + 1, theirs.fileno())
            self.standby = spawn(self._command, environment, (write, write), theirs.fileno())
        except OSError as error:
            ours.close()
            self._lose_standby(f"could not start ({error.strerror})")
            return
        finally:
            theirs.close()
            os.close(read)
            os.close(write)
        ours.setblocking(False)
        self._selector.register(ours, selectors.EVENT_READ)
        self._control, self._busy, self._announced, self._imported = ours, False, False, 0

    def _activate(self, streams: Streams) -> Process | None:
        self._receive()
        if self._control is None or self.standby is None:
            return None
        # Normally the standby forks the new worker. A standby that is still importing cannot fork yet, and the launcher
        # would have to wait for it. Such a standby is told to become the worker itself.
        verb = "become" if self._busy else "fork"
        variables = [
            f"{name}={value}" for name, value in {**self._variables, hook.RESTART_COUNT: self.restarts}.items()
        ]
        try:
            socket.send_fds(self._control, [os.fsencode("\0".join([verb, *variables]))], streams)
            self._control.settimeout(FORK_TIMEOUT_S)
            pid = self.standby.pid if self._busy else int(self._control.recv(64).partition(b"\0")[2])
            self._control.setblocking(False)
        except OSError, ValueError:
            self._lose_standby("did not respond")
            return None
        self._deaths = 0
        return self._detach() if pid == self.standby.pid else Process(pid)

    def _receive(self) -> None:
        if self._control is None or self.standby is None:
            return
        if (code := self.standby.code()) is not None:
            output = Path(hook.output_file(self._record, self.standby.pid, 2))
            last = output.read_text(errors="replace").strip().rpartition("\n")[2] if output.exists() else ""
            self._lose_standby(how_it_ended(code) + f" ({escape(last, 300)})" * bool(last))
            return
        with contextlib.suppress(OSError):
            verb, _, problem = os.fsdecode(self._control.recv(hook.MESSAGE_BYTES)).partition("\0")
            if verb == "imported":
                self._busy, self._imported = False, self._imported + 1
            elif verb == "failed":
                self._stop_at(self._imports[self._imported][0], problem)
                del self._imports[self._imported :]
                self.close()

    def _lose_standby(self, event: str) -> None:
        pid = f" (process {self.standby.pid})" if self.standby else ""
        self.close()
        self._deaths += 1
        then = "starting another" if self._deaths < DEATHS_MAX else "this rank now restarts cold"
        self._say(f"the standby of rank {self._rank} on {socket.gethostname()}{pid} {event}: {then}")

    def _detach(self) -> Process | None:
        standby, self.standby = self.standby, None
        if self._control is not None:
            self._selector.unregister(self._control)
            self._control.close()
            self._control = None
        return standby

    def _stop_at(self, module: str, reason: str) -> None:
        self._complete = True
        self._say(
            f"warm restarts cannot preload {module} or later libraries, because {reason}; training is not affected, "
            "but a restarted worker takes longer to import them"
        )

    def _read_record(self) -> None:
        if self._record is None or not self._record.exists():
            return
        with self._record.open("rb") as file:
            file.seek(self._offset)
            lines = file.read().split(b"\0\n")[:-1]
        for line in lines:
            self._offset += len(line) + 2
            verb, *fields = os.fsdecode(line).split("\0")
            if (self._last, verb) != ("importing", "file"):  # An import lists its files before it ends.
                self._last, self._last_s = verb, time.monotonic()
            if verb == "file":
                self._files.setdefault(fields[0], fields[1])
            elif verb == "import" and not self._complete:
                self._imports.append(fields)
            elif verb == "stop" and not self._complete:
                self._stop_at(*fields)

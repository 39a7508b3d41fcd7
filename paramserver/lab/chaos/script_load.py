"""Runs a user's script under `paramserver launch`, as the only workload of a chaos stage."""

from __future__ import annotations

import json
import re
import signal
import time

from paramserver.common import rehearsal
from paramserver.lab.chaos.figures import typical_s
from paramserver.lab.chaos.load import Load
from paramserver.lab.chaos.observed import SCRIPT, Observed
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.cluster import Cluster
from paramserver.lab.script import Recording, Script, Trace
from paramserver.processes import tree
from paramserver.processes.child import Child

START_HANGS = 20
"""The first step may take this many times `hang_s`, because a script first loads its data and compiles."""
RESUMED_STEPS, RESUMED_S = 100, 10.0
"""After the last fault, a restarted script continues until either limit, because a mistake may show only later."""


class ScriptError(Exception):
    """The script failed or ended, so the run cannot continue."""


class _Worker(Child):
    """The process group of a worker that the launcher starts and restarts."""

    group = kills = 0

    def kill(self) -> float:
        self.kills += 1
        self._signal(signal.SIGKILL)
        return time.monotonic()

    def _signal(self, number: signal.Signals) -> None:
        tree.send([-self.group] if self.group else [], number)


class ScriptLoad(Load):
    def __init__(self, cluster: Cluster, plan: FaultPlan, script: Script, seen: Observed, trace: Trace) -> None:
        super().__init__(cluster, plan, 0, seen=seen)
        own = cluster.folder.absolute()
        self.recording, self._start_s = Recording(own, trace), 0.0
        self._workers = [_Worker(f"rank {rank}", (), own / f"rank{rank}.log") for rank in range(script.workers)]
        for rank, worker in enumerate(self._workers):
            self._add(SCRIPT, rank, worker, worker.log)
        flags = "--servers", cluster.endpoints, "--log-dir", str(own), "--grace", "0", "--max-restarts", "1000000"
        environment = {rehearsal.VARIABLE: json.dumps(rehearsal.Plan(str(own), None, []))}
        environment |= {"PARAMSERVER_STORAGE": str(own / "runs"), "PARAMSERVER_ACCESS_TOKEN": ""}
        self.launcher = Child("launcher", script.launch(*flags), own / "launcher.log", environment=environment)

    def start(self) -> None:
        self.launcher.start()
        if not self.await_steps(1, 0.0, limit_s := START_HANGS * self.plan.hang_s):
            idle = next(one.rank for one in self.ranks if not one.seen.times)
            what = "completed no step" if (self.cluster.folder / rehearsal.CONNECTED).exists() else "never connected"
            raise ScriptError(f"rank {idle} of the script {what} within {limit_s:g} s")
        self._start_s = time.monotonic() - self.launcher.started_s

    def restart(self, load: str, rank: int) -> None:
        """The launcher restarts a killed worker, so only a paused one needs help."""
        self._workers[rank].resume()

    def continue_after_restarts(self) -> None:
        """Let a restarted script take more steps. It may end meanwhile, but must not fail."""
        if any(one.kills for one in self._workers):
            try:
                super().await_steps(RESUMED_STEPS, time.monotonic(), RESUMED_S)
            except ScriptError:
                if self.launcher.code != 0:
                    raise

    def stop(self) -> None:
        self.launcher.terminate()

    def look(self) -> Observed:
        for one in self.recording.read():
            self.seen.worker(SCRIPT, one.rank).completed(one.step - 1, one.time_s)
            self._workers[one.rank].group = one.process_group
        return self.seen

    def await_steps(self, count: int, since_s: float, timeout_s: float, *, large: int = 1) -> bool:
        """Extend the time limit by the time that the script needs to start again and to take the steps."""
        step_s = max(typical_s(one.times[-100:]) for one in self.seen.workers)
        done = super().await_steps(count, since_s, timeout_s + 2 * (self._start_s + count * step_s))
        if not done and any(one.group and not one.kills and one.group not in tree.table() for one in self._workers):
            raise ScriptError(f"on one rank, {self.recording.too_short()}")
        return done

    def await_reads(self, since_s: float, timeout_s: float) -> bool:
        return True

    def check(self) -> None:
        """Raise ScriptError if the job has ended, or a worker has failed without being killed by a fault."""
        code, kills = self.launcher.code, sum(one.kills for one in self._workers)
        if failures := re.findall(r"rank (\d+) (.+?) after .*: restart \d", self.launcher.output())[kills:]:
            rank, how = failures[0]
            log = self._workers[int(rank)]
            last = (re.findall(r"Traceback .*\n(?: .*\n)+(.+)", log.output()) or log.last_words().splitlines())[-1]
            when = " after a restart" * bool(kills)
            raise ScriptError(f"the script failed{when}: rank {rank} {how}: {last} (see {log.log})")
        if code is not None:
            self.look()
            cause = f"the script could not run: {self.launcher.last_words()}" if code else self.recording.too_short()
            raise ScriptError(cause)

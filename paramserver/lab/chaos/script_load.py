"""Runs a user's script under `paramserver launch`, as the only workload of a chaos stage."""

from __future__ import annotations

import signal
import time

from paramserver.common import rehearsal
from paramserver.common.rehearsal import Stretch
from paramserver.lab.chaos.load import POLL_S, Load
from paramserver.lab.chaos.observed import SCRIPT, Observed
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.cluster import Cluster
from paramserver.lab.scripts.script import START_S, Recording, Script, hang, launcher_of
from paramserver.processes import tree
from paramserver.processes.child import Child
from paramserver.processes.patience import Patience

RESUMED_STEPS, RESUMED_S = 100, 10.0
"""After the last fault, a restarted script continues until either limit, because a mistake may show only later."""
ENDING_S = 5.0
"""After one rank has finished, the others get this long for each further step."""


class ScriptError(Exception):
    """The script failed or ended, so the run cannot continue."""


class FailedAfterRestart(ScriptError):
    """A worker has failed after one was killed. The restart is the likely cause, whichever fault is active now."""


class ScriptEnded(ScriptError):
    """The script has exited with 0."""


class _Worker(Child):
    """The process group of a worker that the launcher starts and restarts."""

    group = killed_group = kills = 0

    def kill(self) -> float:
        self.kills, self.killed_group = self.kills + 1, self.group
        self._signal(signal.SIGKILL)
        return time.monotonic()

    def _signal(self, number: signal.Signals) -> None:
        tree.send([-self.group] if self.group else [], number)


class ScriptLoad(Load):
    def __init__(
        self, cluster: Cluster, plan: FaultPlan, script: Script, seen: Observed, stretch: Stretch | None = None
    ) -> None:
        super().__init__(cluster, plan, 0, seen=seen)
        self.recording, self._script, self._stretch = Recording(cluster.folder.absolute()), script, stretch
        self._workers = [_Worker(f"rank {rank}", (), self.recording.log_of(rank)) for rank in range(script.workers)]
        for rank, worker in enumerate(self._workers):
            self._add(SCRIPT, rank, worker, worker.log)
        self._start_s = 0.0
        self._active_s = [0.0] * script.workers
        """The time of each rank's newest step, even if that step was a repetition."""
        self.launcher = launcher_of(script, cluster, "--max-restarts", "1000000", stretch=stretch)

    def start(self) -> None:
        self.launcher.start()
        if not self.await_steps(1, 0.0, limit_s := max(START_S, self.plan.hang_s)):
            idle = next(one.rank for one in self.ranks if not one.seen.times)
            what = "completed" if self.recording.connected else "never connected, and completed"
            raise ScriptError(f"rank {idle} of the script {what} {hang(limit_s)}")
        self._start_s = time.monotonic() - self.launcher.started_s

    def next_to_kill(self) -> tuple[str, int]:
        """Kill rank 0 first, because it usually has extra code and state. Then kill the others, from the last one."""
        order = [0, *range(len(self._workers) - 1, 0, -1)]
        return SCRIPT, min(order, key=lambda rank: self._workers[rank].kills)

    def restart(self, load: str, rank: int) -> None:
        """The launcher restarts a killed worker, so only a paused one needs help."""
        self._workers[rank].resume()

    def continue_after_restarts(self) -> None:
        """Let a restarted script take more steps. It may end meanwhile, but must not fail."""
        if not any(one.kills for one in self._workers):
            return
        (self.recording.directory / rehearsal.FULL_SPEED).touch()
        try:
            if self._stretch:  # The script is short, so its end can be checked too.
                steps = 2 * sum(self._stretch.last_steps.values())
                if not self.await_steps(steps, 0.0, self.plan.hang_s):
                    raise ScriptError(f"the script completed {hang(self.plan.hang_s)}")
            else:
                super().await_steps(RESUMED_STEPS, time.monotonic(), RESUMED_S)
        except ScriptEnded:
            pass

    def stop(self) -> None:
        self.launcher.terminate()

    def poll_records(self) -> Observed:
        for one in self.recording.read():
            if one.rank >= len(self._workers):
                continue  # `check` rejects such a script.
            self._workers[one.rank].group, self._active_s[one.rank] = one.process_group, one.time_s
            if self.recording.trace[one[:3]] is one:  # A repeated step is no progress.
                self.seen.worker(SCRIPT, one.rank).completed(one.step - 1, one.time_s)
            # The ranks of a process group also wait for each other outside the client, which is no pause of their own.
            if one.rank == 0 or not self._script.flags:
                self.seen.pauses += [(begin_s, end_s) for begin_s, end_s in one.pauses]
        return self.seen

    def await_steps(self, count: int, since_s: float, timeout_s: float, *, large: int = 1) -> bool:
        """Apply the time limit to each step, and extend it by the time that the script needs to start again."""
        last_progress, patience = None, Patience(0.0)
        while True:
            self.check()
            if all(one.seen.count(since_s) >= count for one in self.ranks):
                return True
            ending = any(one.code == 0 for one in self.recording.exits)
            progress = min(self._active_s), ending
            if progress != last_progress:
                last_progress = progress
                patience = Patience(ENDING_S if ending else timeout_s + 2 * self._start_s)
            if patience.over:
                if ending:
                    raise ScriptEnded
                return False
            time.sleep(POLL_S)

    def await_reads(self, since_s: float, timeout_s: float) -> bool:
        return True

    def check(self) -> None:
        """Raise ScriptError if the job was rejected or has ended, or a worker has failed without being killed."""
        code, kills = self.launcher.code, sum(one.kills for one in self._workers)
        self.poll_records()
        if rejection := self.recording.rejection(self._script):
            raise ScriptError(rejection)
        if failures := [one for one in self.recording.exits if one.code][kills:]:
            rank = failures[0].rank
            error, log = self.recording.last_error_of(rank), self.recording.log_of(rank)
            failure = f"rank {rank} {failures[0].how}: {error}; see {log}"
            if kills:
                raise FailedAfterRestart(f"the script failed after a restart: {failure}")
            raise ScriptError(f"the script failed: {failure}")
        if code:
            raise ScriptError(f"the script could not run: {self.launcher.last_words()}")
        if code == 0:
            raise ScriptEnded

    def idle_after_restart(self) -> list[int]:
        """Return the ranks that have finished without taking a step after their restart."""
        exits = self.recording.exits
        restarted = {one.rank for one in exits if one.code} & {one.rank for one in exits if not one.code}
        return [rank for rank, one in enumerate(self._workers) if rank in restarted and one.group == one.killed_group]

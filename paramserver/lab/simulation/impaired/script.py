"""Leads through one run, and checks three properties. Times are in scaled seconds.

* **Calm.** Without a fault, no leadership moves and no alarm is raised. A lasting fault causes at most one alarm, and
  exactly one if it is severe or makes the victim unfit. A mild one causes none.
* **Progress.** In the first minute, no step takes longer than `STEP_S_MAX`. The job then has `SPEED_MIN` of the speed
  that it has with the victim dead. A victim that is still awaited may set the pace instead, unless its fault is severe.
* **Truth.** Whenever `health` allows it, the script really stops a server, and training must continue. Once no fault is
  left, `health` must allow that. A named cause is the injected one, and a severe fault must be named.

The script is a generator. It yields whenever it waits, and the simulation resumes it a little later.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterator
from itertools import pairwise
from typing import TypeAlias, TypeVar

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.consensus.transport.fitness import Cause, State, Verdict
from paramserver.lab.progress import SPEED_MIN, progress_problem
from paramserver.lab.simulation.impaired.clients import Trainer
from paramserver.lab.simulation.impaired.expectations import TRUE_CAUSES, is_mild, is_severe, tolerated_slowdown
from paramserver.lab.simulation.impaired.machines import Machines
from paramserver.lab.simulation.impaired.operator import Operator
from paramserver.lab.simulation.impaired.scenario import SECOND_US, Ending, Impairment, Scenario, Space
from paramserver.server.observe.node_status import name_of

T = TypeVar("T")
Waiting: TypeAlias = Generator[None, None, T]

MINUTE_S = 60
MEASURE_S = 15
"""The job's speed is measured over at least this time. On a small volume, that includes a round of snapshots."""
SNAPSHOT_SHARE_MAX = 0.2
"""On an ample volume, rounds of snapshots are rare, and one of them can fill `MEASURE_S`. A measurement then continues,
for up to a minute, until the snapshots of all healthy servers together are at most this share of one server's log. They
add up, because the servers write them at different times, and a group without the victim needs both other replicas."""
STEP_S_MAX = 30
"""A worker's default timeout. Progress renews that timeout, so the workers alone would accept a longer step."""
CATCH_UP_S = 3 * MINUTE_S
"""The time in which a repaired server must keep up again."""
MUST_BE_REACHED = (
    *(f"verdict {name_of(state)}" for state in State if state is not State.EMPTY),
    *(f"cause {name_of(cause)}" for cause in Cause if cause is not Cause.SMALL_VOLUME),
    "commands delayed",
    "quota found",
    "set the pace",
    "rejoined",
    "waited for admission",
    "stopped after health --strict",
    "stopped after health --without",
    "locks granted",
    "models admitted",
    "waits ended",
)
"""The counters that show that a few hundred seeds reach every policy.

No server is ever `EMPTY`, because a wiped server forms no verdict until it is admitted.
"""


class Script:
    """`job` is a rank of the main job, and `alarms` counts each node's alarms.

    `after_fault` starts further clients. `strand` starts a worker that cannot reach the given node.
    """

    def __init__(
        self,
        cluster: Cluster,
        scenario: Scenario,
        *,
        machines: Machines,
        operator: Operator,
        job: Trainer,
        alarms: Counter[NodeId],
        after_fault: Callable[[], None],
        strand: Callable[[NodeId], None],
    ) -> None:
        self._cluster = cluster
        self._scenario = scenario
        self._machines = machines
        self._operator = operator
        self._job = job
        self._alarms = alarms
        self._after_fault = after_fault
        self._strand = strand
        self._random = stream(cluster.seed, "script")
        self._victim = cluster.nodes[scenario.victim]
        self._reached: set[str] = set()

    def run(self) -> Iterator[None]:
        scenario = self._scenario
        yield from self._until(self._is_settled, 60, "the cluster did not settle")
        if scenario.impairment is Impairment.NONE:
            self._strand(max(self._cluster.nodes))  # This node leads a data group, but not the metadata group.
            yield from self._stay_calm(MINUTE_S * 3 / 4)
            yield from self._stop_one()
            return
        yield from self._stay_calm(self._random.uniform(1, 4))

        self._note(f"node {scenario.victim} is impaired: {scenario.describe()}")
        self._cluster.faults[scenario.impairment.value] += 1
        self._machines.impair()
        steps_before = len(self._job.ends_us)
        yield from self._wait(MINUTE_S / 2)
        # A server can adapt to a quota. The next model may then exceed it, or barely fit and fill the disk again.
        adapted = scenario.impairment is Impairment.DISK_QUOTA
        adapted &= self._verdict_of_victim().state is not State.UNFIT
        self._after_fault()
        yield from self._wait(MINUTE_S / 2)
        verdict = self._verdict_of_victim()
        impaired_speed = yield from self._speed()
        self._check_longest_step(steps_before)
        self._check_alarms(was_unfit=verdict.state is State.UNFIT, second_fault=adapted)
        self._check_report()

        if scenario.ending is Ending.REPAIRED and scenario.impairment is not Impairment.HUNG_DISK:
            yield from self._repair_in_place()
        elif self._random.random() < 0.5:
            yield from self._stop_whichever_may(within_s=3)
        dead_speed = yield from self._speed_without_victim()
        self._check_progress(impaired_speed, dead_speed, verdict)
        self._bring_back()
        if scenario.ending in (Ending.REPAIRED, Ending.RESTARTED):
            yield from self._stop_one()
        else:
            # Healing is off, so the victim's groups may lack a replica for good, and `health` may rightly never agree.
            yield from self._stop_whichever_may(within_s=5 if scenario.ending is Ending.WIPED else 20)
        if scenario.impairment is Impairment.HUNG_DISK and self._machines.impaired:
            self._victim.kill("only a restart ends a hung write")

    # --- waiting

    @property
    def _now_s(self) -> float:
        return self._cluster.scheduler.now_us / SECOND_US

    def _wait(self, seconds: float) -> Waiting[None]:
        end_s = self._now_s + seconds
        while self._now_s < end_s:
            yield
            self._watch()

    def _until(self, condition: Callable[[], object], within_s: float, failure: str) -> Waiting[None]:
        end_s = self._now_s + within_s
        while not condition():
            if self._now_s > end_s:
                raise Violated(f"{failure} within {within_s} s")
            yield
            self._watch()

    def _steps(self, count: int, within_s: float, failure: str) -> Waiting[None]:
        goal = self._job.step + count
        yield from self._until(lambda: self._job.step >= goal, within_s, failure)

    def _note(self, what: str) -> None:
        self._cluster.trace.add("script", what)

    # --- calm

    def _verdicts(self) -> dict[NodeId, Verdict]:
        return {node: host.runtime.fitness.verdict for node, host in self._cluster.nodes.items() if host.running}

    def _is_settled(self) -> bool:
        cluster = self._cluster
        preferred = all(cluster.leader_of(spec.group) == spec.configuration.voters[0] for spec in cluster.groups)
        return preferred and self._job.step >= 2

    def _stay_calm(self, seconds: float) -> Waiting[None]:
        terms = self._cluster.terms
        yield from self._wait(seconds)
        if self._cluster.terms != terms or self._alarms:
            moves = self._cluster.terms - terms
            raise Violated(f"without a fault, leadership moved {moves} times, and the alarms were {dict(self._alarms)}")

    def _check_alarms(self, *, was_unfit: bool, second_fault: bool) -> None:
        scenario, alarms = self._scenario, self._alarms
        fewest = 1 if was_unfit or is_severe(scenario) else 0
        most = 0 if is_mild(scenario) else 2 if second_fault else 1
        if not fewest <= alarms.total() <= most or alarms.total() != alarms[scenario.victim]:
            raise Violated(f"the fault of node {scenario.victim} caused the alarms {dict(alarms)}")

    # --- progress

    def _speed(self) -> Waiting[float]:
        """Return the job's steps per second, from the end of one step to the end of another."""
        yield from self._steps(1, MINUTE_S, "the job made no step")
        first, written, end_s = len(self._job.ends_us) - 1, self._written_bytes(), self._now_s + MINUTE_S
        yield from self._wait(MEASURE_S)
        while True:
            yield from self._steps(1, MINUTE_S, "the job made no step")
            since = self._written_bytes() - written
            is_usual = since["snapshots"] <= SNAPSHOT_SHARE_MAX * since["log"] / (len(self._cluster.nodes) - 1)
            if is_usual or self._scenario.space is not Space.AMPLE or self._now_s >= end_s:
                break
        ends_us = self._job.ends_us[first:]
        return (len(ends_us) - 1) * SECOND_US / (ends_us[-1] - ends_us[0])

    def _check_longest_step(self, steps_before: int) -> None:
        """Check the steps that have ended since the job had made `steps_before`."""
        longest_us = max(end - begin for begin, end in pairwise(self._job.ends_us[steps_before - 1 :]))
        if longest_us > STEP_S_MAX * SECOND_US:
            raise Violated(f"a step took {longest_us / SECOND_US:.0f} s after the fault")

    def _written_bytes(self) -> Counter[str]:
        """Return what the healthy servers have written to their logs and to their snapshots.

        The copies that free old segments follow each round of snapshots, and count as part of it.
        """
        written = Counter[str]()
        for host in self._cluster.nodes.values():
            if host.running and host is not self._victim:
                share, space = host.runtime.disk_share, host.runtime.log_space
                written.update(log=share.logged_bytes, snapshots=share.snapshot_bytes + space.copied_bytes)
        return written

    def _speed_without_victim(self) -> Waiting[float]:
        yield from self._until(self._others_keep_up, 2 * MINUTE_S, "the other servers did not catch up")
        self._note("the victim is killed")
        self._victim.kill("the script ends it")
        yield from self._steps(2, MINUTE_S, "the job did not survive the victim's death")
        return (yield from self._speed())

    def _others_keep_up(self) -> bool:
        verdicts = self._verdicts()
        others = [verdict for node, verdict in verdicts.items() if node != self._scenario.victim]
        # A server that cannot hear its leader is never measured.
        accepted = (State.UNKNOWN,) if self._machines.impaired and self._scenario.lost_links else ()
        return all(verdict.keeps_up or verdict.state in accepted for verdict in others)

    def _verdict_of_victim(self) -> Verdict:
        return self._victim.runtime.fitness.verdict if self._victim.running else Verdict(State.SILENT)

    def _check_progress(self, impaired_speed: float, dead_speed: float, verdict: Verdict) -> None:
        scenario, share = self._scenario, impaired_speed / dead_speed
        self._note(f"the job had {share:.2f} of its speed without the victim")
        if share >= SPEED_MIN:
            return
        if problem := progress_problem(share, verdict, tolerated_slowdown=tolerated_slowdown(scenario)):
            raise Violated(problem)
        self._reach("set the pace")

    def _repair_in_place(self) -> Waiting[None]:
        self._note("the victim is repaired")
        was_unfit = self._verdict_of_victim().state is State.UNFIT
        self._machines.repair()
        yield from self._until(lambda: self._verdict_of_victim().keeps_up, CATCH_UP_S, "the victim did not rejoin")
        if was_unfit:
            self._reach("rejoined")

    def _bring_back(self) -> None:
        ending = self._scenario.ending
        self._note(f"the victim is {ending.value}")
        if ending is not Ending.STILL_IMPAIRED:
            self._machines.repair()
        if ending is Ending.WIPED:
            self._victim.wipe("the script wipes it")
        self._victim.start()

    # --- truth

    def _check_report(self) -> None:
        """Check what the victim's status shows while its fault lasts."""
        scenario, verdict = self._scenario, self._verdict_of_victim()
        unfit = verdict.state is State.UNFIT
        if unfit and not any(f"node {scenario.victim} " in one for one in self._operator.alarms(scenario.victim)):
            raise Violated(f"the status of node {scenario.victim} shows no alarm, although its verdict is {verdict}")
        named = verdict.cause is not Cause.UNKNOWN or scenario.impairment not in TRUE_CAUSES
        if is_severe(scenario) and not (unfit and named):
            raise Violated(f"the fault of node {scenario.victim} is severe, but its verdict is {verdict}")

    def _stop_one(self) -> Waiting[None]:
        """Stop a server of a cluster without a fault, which `health` must allow."""
        if not (yield from self._stop_whichever_may(CATCH_UP_S)):
            raise Violated(f"no fault is left, but health allowed no stop within {CATCH_UP_S} s")

    def _stop_whichever_may(self, within_s: float) -> Waiting[bool]:
        """Stop a healthy server at the first moment at which `health` allows it, and return whether there was one."""
        end_s, allowed = self._now_s + within_s, dict[NodeId, str]()
        while not allowed and self._now_s < end_s:
            yield from self._wait(0.25)
            allowed = self._operator.may_stop()
            if self._scenario.impairment is not Impairment.NONE:
                allowed.pop(self._scenario.victim, None)
        if not allowed:
            return False
        node = self._random.choice(sorted(allowed))
        host, check = self._cluster.nodes[node], allowed[node]
        self._note(f"node {node} is stopped, as {check} allows")
        self._reach(f"stopped after {check}")
        host.kill("the script ends it")
        yield from self._steps(3, MINUTE_S, f"{check} allowed stopping node {node}, but the job did not continue")
        host.start()
        return True

    def _watch(self) -> None:
        """Check the causes that the servers name, and count the states that they reach."""
        for node, verdict in self._verdicts().items():
            runtime = self._cluster.nodes[node].runtime
            self._reach(f"verdict {name_of(verdict.state)}")
            self._reach(f"verdict {name_of(runtime.fitness.verdict_of(self._scenario.victim).state)}")
            if self._operator.is_waiting(node):
                self._reach("waited for admission")
            if runtime.budget.volume.quota_bytes:
                self._reach("quota found")
            if runtime.observation(node).paced:
                self._reach("commands delayed")
            if verdict.gives_up_leadership:
                self._reach(f"cause {name_of(verdict.cause)}")
            if verdict.gives_up_leadership or verdict.cause is not Cause.UNKNOWN:
                self._check_cause(node, verdict)

    def _check_cause(self, node: NodeId, verdict: Verdict) -> None:
        scenario = self._scenario
        impaired = node == scenario.victim and scenario.impairment is not Impairment.NONE
        # A server needs time to find a cause, and may find none near the limit. `_check_report` requires the others.
        causes = {Cause.UNKNOWN, *(TRUE_CAUSES.get(scenario.impairment, ()) if impaired else ())}
        if scenario.space is not Space.AMPLE:
            # The seed has injected the small volume too, and a server that lags needs more space.
            causes |= {Cause.SMALL_VOLUME, Cause.FULL_DISK} if impaired else {Cause.SMALL_VOLUME}
        if verdict.cause not in causes or (verdict.gives_up_leadership and not impaired):
            fault = scenario.impairment if impaired else Impairment.NONE
            raise Violated(f"the fault of node {node} is {fault.value!r}, but its verdict is {verdict}")

    def _reach(self, name: str) -> None:
        """Count a state once per seed."""
        if name not in self._reached:
            self._reached.add(name)
            self._cluster.counts[name] += 1

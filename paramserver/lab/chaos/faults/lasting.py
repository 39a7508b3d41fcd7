"""Impairs one leader for over a minute, and checks that it costs no more than a dead server (C11 one-verdict).

Each kind measures the job's speed after `settle_s`, then kills the server and measures again. The server then
restarts without its impairment.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial

import paramserver
from paramserver.consensus.transport.fitness import Cause, State, Verdict
from paramserver.lab.chaos import cpu_quota
from paramserver.lab.chaos.kinds import Injection, Need, fault
from paramserver.lab.chaos.observed import LARGE
from paramserver.lab.chaos.scene import ASK_S, Draw, Scene
from paramserver.lab.progress import SEVERE, progress_problem
from paramserver.processes.errors import ProcessError
from paramserver.server.defaults import SLOWDOWN_MAX
from paramserver.server.observe.health import fault_known_to_peers
from paramserver.server.observe.node_status import reached

SEAMS = (Need.SEAMS,)
SETTLE_S = (60.0, 60.0)
SLOW_MB_PER_S = (4.0, 8.0)
MEASURE_S = 20.0
MEASURED_STEPS_MIN = 8
RECOVERS_S = 180.0
PAUSE_S, BETWEEN_PAUSES_S = 0.5, 8.0
DISK_CAUSES = (Cause.SLOW_DISK, Cause.STALLED_DISK)

Impair = Callable[[int], contextlib.AbstractContextManager[object]]
"""Impairs a node while the returned context is open."""


lasting_fault = partial(fault, rows=(), hold_s=(0.0, 0.0), recovers_s=RECOVERS_S, settle_s=SETTLE_S)


@lasting_fault("filled_volume", needs=SEAMS)
def filled_volume(scene: Scene, draw: Draw) -> Injection:
    """Let another program take all free space of a leader's volume."""

    def fill(node: int) -> contextlib.AbstractContextManager[None]:
        scene.cluster.faults(node).disk(full=True)
        return contextlib.nullcontext()

    yield from _compare_with_death(scene, draw, fill, (Cause.FULL_DISK, Cause.SMALL_VOLUME))


@lasting_fault("far_slower_disk", needs=SEAMS, mb_per_s=SLOW_MB_PER_S)
def far_slower_disk(scene: Scene, draw: Draw) -> Injection:
    def slow_down(node: int) -> contextlib.AbstractContextManager[None]:
        scene.cluster.faults(node).disk(mb_per_s=draw["mb_per_s"])
        return contextlib.nullcontext()

    yield from _compare_with_death(scene, draw, slow_down, DISK_CAUSES)


@lasting_fault("disturbed_slow_disk", needs=SEAMS, mb_per_s=SLOW_MB_PER_S)
def disturbed_slow_disk(scene: Scene, draw: Draw) -> Injection:
    """Like `far_slower_disk`, while a client takes locks in a loop and the slow server sometimes pauses."""

    def slow_down(node: int) -> contextlib.AbstractContextManager[None]:
        faults = scene.cluster.faults(node)
        faults.disk(mb_per_s=draw["mb_per_s"])
        return _repeating(lambda: faults.stall(PAUSE_S), BETWEEN_PAUSES_S)

    with paramserver.connect(scene.cluster.endpoints) as client:

        def use_lock() -> None:
            with client.lock("chaos"):
                pass

        with _repeating(use_lock, 0.0):
            yield from _compare_with_death(scene, draw, slow_down, DISK_CAUSES)


@lasting_fault("cpu_quota", cores=(0.03, 0.06))
def limit_cpu(scene: Scene, draw: Draw) -> Injection:
    """Give a leader a small CPU quota, as a container's limit does. This needs permission to create a cgroup."""

    def throttle(node: int) -> contextlib.AbstractContextManager[None]:
        return cpu_quota.limited(scene.cluster.servers[node].pid, draw["cores"])

    def tolerated_slowdown(node: int) -> float:
        """A quota is severe only if the server has used far more. Under a light load, it may set the pace."""
        statuses = reached(scene.cluster.statuses(timeout_s=5 * ASK_S))
        used_cores = next((one.pace.cpu_cores for one in statuses if one.node == node and one.pace), math.inf)
        slowdown = used_cores / draw["cores"]
        return 1.0 if slowdown >= SEVERE else max(slowdown, SLOWDOWN_MAX)

    yield from _compare_with_death(scene, draw, throttle, (Cause.CPU,), tolerated_slowdown)


def _compare_with_death(
    scene: Scene,
    draw: Draw,
    impair: Impair,
    causes: tuple[Cause, ...],
    tolerated_slowdown: Callable[[int], float] = lambda _: 1.0,
) -> Injection:
    """`tolerated_slowdown` returns what the node may cost while it is awaited. By default, the fault is severe."""
    group, node = scene.leader(draw)
    tolerated = tolerated_slowdown(node)
    scene.begins()
    with impair(node):
        time.sleep(draw["settle_s"])
        impaired_speed = _speed(scene)
        verdict = _verdict_of(scene, node)
    scene.cluster.kill(node)
    share = impaired_speed / _speed(scene)
    scene.note(f"the job had {share:.2f} of its speed with node {node} dead; {_described(verdict)}")
    if problem := progress_problem(share, verdict, tolerated_slowdown=tolerated):
        raise ProcessError(problem, "see the servers' logs")
    if verdict.cause not in (Cause.UNKNOWN, *causes):
        raise ProcessError(f"node {node} names a wrong cause: {verdict.describe()}", "see its log")
    yield f"node {node}, leads group {group}"
    scene.cluster.start_server(node)


def _verdict_of(scene: Scene, node: int) -> Verdict:
    """Return what `status` shows about the node, which may be too slow to respond."""
    responding = {one.node: one for one in reached(scene.cluster.statuses(timeout_s=5 * ASK_S))}
    own = responding[node].verdict if node in responding else None
    return own or fault_known_to_peers(node, responding.values()) or Verdict(State.SILENT)


def _described(verdict: Verdict) -> str:
    if verdict.state is State.SILENT:
        return "it does not respond"
    return verdict.describe() if verdict.gives_up_leadership or verdict.slowdown else "it reports no fault"


def _speed(scene: Scene) -> float:
    """Return the steps per second of the large model, or else of the first workload."""
    _await_steps(scene, 2, time.monotonic())  # These steps may include a failover.
    began_s = time.monotonic()
    time.sleep(MEASURE_S)
    _await_steps(scene, MEASURED_STEPS_MIN, began_s)
    workers = scene.load.poll_records().workers
    worker = next((one for one in workers if one.load == LARGE), workers[0])
    times = [time_s for time_s in worker.times if time_s >= began_s]
    return (len(times) - 1) / (times[-1] - times[0])


def _await_steps(scene: Scene, count: int, since_s: float) -> None:
    for steps in range(1, count + 1):
        if not scene.load.await_steps(steps, since_s, scene.load.plan.hang_s, large=steps):
            raise ProcessError("training stopped beside one impaired server", "see the servers' logs")


@contextlib.contextmanager
def _repeating(action: Callable[[], None], between_s: float) -> Iterator[None]:
    """Repeat the action on a thread while the context is open. Its failure is a failure of the fault."""
    stop, errors = threading.Event(), list[Exception]()

    def repeat() -> None:
        try:
            while not stop.wait(between_s):
                action()
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=repeat, name="chaos disturbance", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    if errors:
        raise ProcessError(f"a call failed beside one impaired server: {errors[0]}", "see the servers' logs")

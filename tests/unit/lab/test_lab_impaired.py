"""What the simulator and `chaos run` require beside an impaired server, and how the simulator measures it."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from paramserver.consensus.transport.fitness import State, Verdict
from paramserver.lab.chaos.faults import lasting
from paramserver.lab.chaos.scene import Draw
from paramserver.lab.progress import SPEED_MIN, progress_problem
from paramserver.lab.simulation.impaired.expectations import tolerated_slowdown
from paramserver.lab.simulation.impaired.machines import Processor
from paramserver.lab.simulation.impaired.scenario import (
    SECOND_US,
    Impairment,
    Space,
    draw_impaired_case,
    draw_scenario,
)
from paramserver.lab.simulation.impaired.script import Script
from paramserver.processes.errors import ProcessError

PLAIN = replace(draw_scenario(draw_impaired_case(0)), space=Space.AMPLE, pauses_s=None)


@pytest.mark.parametrize(
    ("fault", "least_share"),
    [
        ({"impairment": Impairment.FILLED_VOLUME}, 0.7),
        ({"impairment": Impairment.PAUSES, "pauses_s": (8, 2)}, 0.7),
        ({"impairment": Impairment.SLOW_DISK, "slowdown": 4.5}, 0.7),
        ({"impairment": Impairment.SLOW_DISK, "slowdown": 4}, 0.175),
        ({"impairment": Impairment.SLOW_DISK, "slowdown": 2}, 0.35),
    ],
)
def test_an_awaited_server_may_cost_only_what_was_injected(fault, least_share):
    tolerated = tolerated_slowdown(replace(PLAIN, **fault))
    assert not progress_problem(least_share, Verdict(State.SLOWER), tolerated_slowdown=tolerated)
    assert progress_problem(least_share - 0.01, Verdict(State.SLOWER), tolerated_slowdown=tolerated)
    assert progress_problem(0.69, Verdict(State.UNFIT), tolerated_slowdown=tolerated)


@pytest.mark.parametrize(
    ("kind", "used_cores", "passes"),
    [("filled_volume", 1, False), ("far_slower_disk", 1, False), ("limit_cpu", 1, False), ("limit_cpu", 0.1, True)],
)
def test_chaos_run_rejects_half_of_the_speed_after_a_severe_fault(monkeypatch, kind, used_cores, passes):
    """The leaders still wait for the server. A quota of 0.05 cores is severe only if it used far more."""
    speeds = iter([1.0, 2.0])
    monkeypatch.setattr(lasting, "_speed", lambda scene: next(speeds))
    monkeypatch.setattr(lasting, "_verdict_of", lambda scene, node: Verdict(State.SLOWER))
    monkeypatch.setattr(lasting, "reached", list)
    monkeypatch.setattr(lasting.cpu_quota, "limited", lambda pid, cores: nullcontext())
    cluster = SimpleNamespace(
        faults=lambda node: SimpleNamespace(disk=lambda **_: None),
        kill=lambda node: None,
        servers={1: SimpleNamespace(pid=0)},
        statuses=lambda timeout_s: [SimpleNamespace(node=1, pace=SimpleNamespace(cpu_cores=used_cores))],
    )
    scene = SimpleNamespace(cluster=cluster, leader=lambda draw: (1, 1), begins=lambda: None, note=lambda text: None)
    injection = getattr(lasting, kind)(scene, Draw(0, {"settle_s": 0, "mb_per_s": 4, "cores": 0.05}))
    if passes:
        assert next(injection) == "node 1, leads group 1"
    else:
        with pytest.raises(ProcessError, match=r"only 0\.50 of its speed"):
            next(injection)


@pytest.mark.parametrize("figure", ["snapshot_bytes", "copied_bytes"])
def test_a_rare_round_of_snapshots_does_not_fill_the_measurement_of_the_speed(figure):
    """The job makes one step per second, but only one in three while the servers free their logs for 15 s."""
    job, scheduler = SimpleNamespace(step=1, ends_us=[0]), SimpleNamespace(now_us=0)
    written = SimpleNamespace(logged_bytes=0, snapshot_bytes=0, copied_bytes=0)
    runtime = SimpleNamespace(disk_share=written, log_space=written)
    nodes = {node: SimpleNamespace(running=True, runtime=runtime) for node in (PLAIN.victim, 8, 9)}
    cluster = SimpleNamespace(seed=0, nodes=nodes, scheduler=scheduler)
    unused = dict.fromkeys(("machines", "operator", "alarms", "after_fault", "strand"))
    script = Script(cluster, PLAIN, job=job, **unused)
    script._watch = lambda: None

    def measure():
        assert (yield from script._speed()) >= SPEED_MIN

    for second, _ in enumerate(measure(), start=1):
        scheduler.now_us = second * SECOND_US
        setattr(written, figure, 0.8 * min(second, 15))
        if second > 15 or second % 3 == 0:
            job.step, written.logged_bytes = job.step + 1, written.logged_bytes + 1
            job.ends_us.append(scheduler.now_us)


def test_a_cpu_quota_lasts_until_the_writes_that_it_slowed_are_complete():
    """Otherwise, the simulated disk would really stall."""
    timers = {}
    host = SimpleNamespace(running=False, unstall=lambda: None, filesystem=SimpleNamespace(written_bytes=0))
    processor = Processor(SimpleNamespace(scheduler=SimpleNamespace(after=timers.__setitem__)), host, 1000)
    processor.quota_cores, host.running, host.disk = 0.1, True, SimpleNamespace(wait_us=lambda: 777)
    processor.end_quota()
    assert processor.quota_cores == 0.1
    timers[777]()
    assert processor.quota_cores == 1

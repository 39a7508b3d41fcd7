"""The event loop of simulated processes."""

import pytest

from paramserver.consensus.simulation.loop import virtual_loop
from paramserver.consensus.simulation.schedule import Scheduler
from paramserver.consensus.storage.memory import PowerLost
from paramserver.lab.simulation.loop import threadless_loop


def test_a_timer_of_less_than_a_microsecond_lets_time_pass():
    scheduler, fired_s = Scheduler(), []
    loop = virtual_loop(scheduler.after, lambda: scheduler.now_us)
    with loop.running():
        loop.call_later(1e-12, lambda: fired_s.append(loop.time()))
    while scheduler.step(10):
        pass
    assert fired_s == [1e-6]


def test_a_power_loss_during_blocking_work_reaches_the_machine_instead_of_the_task():
    def write():
        raise PowerLost

    scheduler = Scheduler()
    loop = threadless_loop(scheduler.after, lambda: scheduler.now_us)
    with loop.running():
        result = loop.run_in_executor(None, write)
    scheduler.step(10)
    with pytest.raises(PowerLost):
        scheduler.step(10)
    assert not result.done()
    loop.close()

"""The event loop of simulated processes."""

from paramserver.consensus.simulation.loop import virtual_loop
from paramserver.consensus.simulation.schedule import Scheduler


def test_a_timer_of_less_than_a_microsecond_lets_time_pass():
    scheduler, fired_s = Scheduler(), []
    loop = virtual_loop(scheduler.after, lambda: scheduler.now_us)
    with loop.running():
        loop.call_later(1e-12, lambda: fired_s.append(loop.time()))
    while scheduler.step(10):
        pass
    assert fired_s == [1e-6]

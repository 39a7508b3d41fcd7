"""A chaos run measures when a script runs its own code (F6 own-time)."""

from types import SimpleNamespace

from paramserver.worker.concurrency import own_time


def test_only_steps_and_slow_calls_interrupt_a_pause(monkeypatch):
    clock, measured = SimpleNamespace(now=0.0), own_time.OwnTime()
    monkeypatch.setattr(own_time, "time", SimpleNamespace(monotonic=lambda: clock.now))
    assert measured.take_pauses() == []
    for begin, end, is_step in (1, 1.01, False), (2, 3, False), (4, 4.01, True):
        clock.now = begin
        with measured.call(is_step=is_step):
            clock.now = end
    clock.now = 5
    with measured.call(is_step=True):
        clock.now = 6
        assert measured.take_pauses() == [(0, 2), (3, 4), (4.01, 5)]
        clock.now = 7
    clock.now = 8
    assert measured.take_pauses() == [(7, 8)]

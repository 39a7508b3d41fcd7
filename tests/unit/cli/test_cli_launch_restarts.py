"""The limit on a job's restarts."""

import pytest

from paramserver.cli.jobs.launcher.restarts import Restarts


@pytest.mark.parametrize(("window_s", "restarts_made"), [(None, 3), (100, 11)])
def test_a_window_forgives_occasional_restarts_but_not_a_crash_loop(window_s, restarts_made):
    """Ten failures are 60 s apart, and the following ones 1 s."""
    now_s = 0
    restarts = Restarts(3, window_s, lambda: now_s)
    for pause_s in [60] * 10 + [1] * 10:
        now_s += pause_s
        if restarts.exhausted:
            break
        restarts.add()
    assert restarts.total == restarts_made


def test_a_new_coordinator_does_not_count_the_restarts_of_earlier_months():
    limited, windowed = Restarts(3, None), Restarts(3, 3600)
    for restarts in (limited, windowed):
        restarts.advance_to(40)
        restarts.advance_to(40)
    assert (limited.exhausted, windowed.exhausted, str(windowed)) == (True, False, "restart 1 of 3 within 3600 s")

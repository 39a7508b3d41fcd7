"""`rehearse` blames a restart only for a difference that a restart can have caused."""

from types import SimpleNamespace

import pytest

from paramserver.cli.jobs import rehearse
from paramserver.common.rehearsal import TENSOR, Observation


def trace(differs_from):
    """Return six steps of a worker that is restarted after step 4."""
    digests = [{TENSOR: {"w": str(step >= differs_from)}} for step in range(7)]
    return {(step, 0, "m"): Observation(step, 0, "m", 0, digests[step], step, step > 4) for step in range(1, 7)}


@pytest.mark.parametrize(("step", "text"), [(1, "is not deterministic"), (5, "pass such state to track()")])
def test_a_difference_before_the_first_kill_is_no_resume_bug(capsys, step, text):
    killed = SimpleNamespace(trace=trace(step), history=list(trace(step).values()), limits=[], untracked=set())
    assert rehearse._report(trace(9), killed, set(), 4)
    assert text in capsys.readouterr().out

"""The chart's preStop hook, with a mock clock, Kubernetes API and health check."""

import math
from pathlib import Path
from types import SimpleNamespace

import pytest

HOOK = Path(__file__).parents[3] / "deploy/helm/paramserver/files/pre_stop.py"


@pytest.mark.parametrize(
    ("periods", "expected_s"),
    [({0: 3600}, 3585), ({0: 3600, 100: 15}, 100), ({0: 3600, 10: 60}, 45), ({0: 60, 10: math.inf}, 45)],
    ids=["unchanged", "forced", "shortened", "unreadable"],
)
def test_the_hook_waits_until_the_current_grace_period_leaves_only_the_servers_time(periods, expected_s):
    """A group needs the server throughout. `periods` gives the pod's grace period from each time on."""
    source = HOOK.read_text().partition("\nstart_s = ")[0]
    hook, clock = {}, [0]
    exec(compile(source, HOOK, "exec"), hook)
    needed = SimpleNamespace(returncode=1, stdout='{"need_node": [1]}')
    hook["subprocess"] = SimpleNamespace(run=lambda *_, **__: needed, PIPE=None)
    hook["time"] = SimpleNamespace(monotonic=lambda: clock[-1], sleep=lambda seconds: clock.append(clock[-1] + seconds))
    hook["grace_period_s"] = lambda: periods[max(since for since in periods if since <= clock[-1])]
    hook["wait_while_needed"](2, 0)
    assert clock[-1] == expected_s

"""A standby leaves a contended CPU to the workers."""

from unittest.mock import Mock, call

import pytest

from paramserver.cli.launcher.hook import sitecustomize as hook


@pytest.mark.parametrize(("waited_s", "pause_s"), [(0.001, None), (0.125, 0.5), (30.0, 1.0)])
def test_standby_pauses_once_in_proportion_to_its_wait_for_a_cpu(monkeypatch, waited_s, pause_s):
    """The pause is a wait on the launcher's socket, so a restart ends it. Only further contention causes another."""
    standby = object.__new__(hook.Standby)
    standby._control, standby._waited_s = Mock(**{"recv.side_effect": TimeoutError}), 0.0
    monkeypatch.setattr(hook, "_waited_for_cpu_s", lambda: waited_s)
    standby._yield_cpu()
    standby._yield_cpu()
    assert standby._control.settimeout.mock_calls == ([call(pause_s), call(None)] if pause_s else [])

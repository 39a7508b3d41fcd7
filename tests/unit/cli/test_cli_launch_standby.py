"""A standby waits for the worker's imports, and leaves a contended CPU to the workers."""

from unittest.mock import Mock, call

import pytest

from paramserver.cli.launcher.hook import sitecustomize as hook
from paramserver.cli.launcher.standby import Starter


@pytest.mark.parametrize(("waited_s", "pause_s"), [(0.001, None), (0.125, 0.5), (30.0, 1.0)])
def test_standby_pauses_once_in_proportion_to_its_wait_for_a_cpu(monkeypatch, waited_s, pause_s):
    """The pause is a wait on the launcher's socket, so a restart ends it. Only further contention causes another."""
    standby = object.__new__(hook.Standby)
    standby._control, standby._waited_s = Mock(**{"recv.side_effect": TimeoutError}), 0.0
    monkeypatch.setattr(hook, "_waited_for_cpu_s", lambda: waited_s)
    standby._yield_cpu()
    standby._yield_cpu()
    assert standby._control.settimeout.mock_calls == ([call(pause_s), call(None)] if pause_s else [])


def test_import_is_unfinished_while_it_lists_its_files(tmp_path):
    """The worker stalls after a `file` line. The launcher must not take that for the end of the import."""
    starter = Mock(_record=tmp_path / "record", _offset=0, _last="", _files={})
    starter._record.write_bytes(b"importing\0\nfile\0library.py\0stamp\0\n")
    Starter._read_record(starter)
    assert (starter._last, starter._files) == ("importing", {"library.py": "stamp"})

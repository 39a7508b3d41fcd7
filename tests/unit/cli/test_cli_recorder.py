"""Tests the event file that `paramserver worker --record` writes."""

from pathlib import Path

import pytest

from paramserver.cli.codes import CommandError
from paramserver.cli.jobs.worker import Recorder
from paramserver.lab import records


def test_record_is_readable_after_a_torn_line(tmp_path: Path) -> None:
    """A killed writer leaves half a line, and a new writer appends to the file. All complete events are read back."""
    path = tmp_path / "record"
    recorder = Recorder(path)
    recorder.write("start", rank=0, pid=1, first_step=0)
    recorder.write("step", step=0, loss=1.0, accuracy=None)
    with path.open("ab") as file:
        file.write(b'{"event": "st')  # killed in the middle of a line
    two = Recorder(path)
    two.write("wait", why="group 1 has no leader")
    two.write("step", step=1, loss=0.5, accuracy=0.9)
    two.write("end", accuracy=0.9, digest="ab")
    two.close()
    record = records.read(path, 0)
    assert [type(event).__name__ for event in record.events] == ["Start", "Step", "Wait", "Step", "End"]
    assert record.last_step == 1
    assert record.end is not None
    assert record.end.digest == "ab"


def test_recorder_without_a_path_accepts_writes() -> None:
    Recorder(None).write("step", step=0)


def test_unwritable_record_path_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="--record"):
        Recorder(tmp_path / "missing" / "record")

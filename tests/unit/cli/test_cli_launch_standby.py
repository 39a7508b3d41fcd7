"""A standby waits for the worker's imports."""

from unittest.mock import Mock

from paramserver.cli.jobs.launcher.standby import Starter


def test_import_is_unfinished_while_it_lists_its_files(tmp_path):
    """The worker stalls after a `file` line. The launcher must not take that for the end of the import."""
    starter = Mock(_record=tmp_path / "record", _offset=0, _last="", _files={})
    starter._record.write_bytes(b"importing\0\nfile\0library.py\0stamp\0\n")
    Starter._read_record(starter)
    assert (starter._last, starter._files) == ("importing", {"library.py": "stamp"})

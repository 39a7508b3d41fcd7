"""Helpers that run an inspection command on a data directory and check that it changes no file."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from paramserver.cli.entry import run
from paramserver.consensus.core.interface import Configuration
from paramserver.consensus.storage.options import WalOptions

CLUSTER = b"c" * 16
OPTIONS = WalOptions(segment_bytes=128 << 10, reserve_bytes=16 << 10, open_copy_bytes_max=0)
CONFIGURATION = Configuration((1, 2, 3), next_replica=4)


def files(directory: str) -> dict[str, bytes]:
    """Return the contents of all files in the directory, by path."""
    return {str(path): path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


def call(capsys: pytest.CaptureFixture[str], *args: str) -> tuple[int, str, str]:
    """Run a command whose third argument is a data directory. Return its exit code, stdout and stderr."""
    before = files(args[2]) if os.path.isdir(args[2]) else {}
    code = run(args)
    assert not before or files(args[2]) == before, "the inspection changed the directory"
    shown = capsys.readouterr()
    return code, shown.out, shown.err


def called(capsys: pytest.CaptureFixture[str], *args: str) -> tuple[int, Any]:
    """Run the command with `--json`. Return its exit code and parsed output."""
    code, out, _ = call(capsys, *args, "--json")
    return code, json.loads(out)

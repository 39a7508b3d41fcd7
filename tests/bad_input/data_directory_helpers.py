"""Helpers shared with test_data_folder_files.py."""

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


def files(folder: str) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def call(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    before = files(words[2]) if os.path.isdir(words[2]) else {}
    code = run(words)
    assert not before or files(words[2]) == before, "looking changes nothing"
    shown = capsys.readouterr()
    return code, shown.out, shown.err


def called(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, Any]:
    code, out, _ = call(capsys, *words, "--json")
    return code, json.loads(out)

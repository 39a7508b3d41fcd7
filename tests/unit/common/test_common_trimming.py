"""Preventing protobuf from returning the process's free memory to the operating system."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.common import trimming

FREED_MB = 200
MESSAGES = 30_000
PROGRAM = f"""
from paramserver.common.allocator import keep_memory
print(keep_memory())
from paramserver.v1 import paramserver_pb2 as pb
blocks = [b"x" * (1 << 20) for _ in range({FREED_MB})]
last = b"y" * 4096  # occupies the top of the heap
del blocks
for _ in range({MESSAGES}):
    pb.PushHeader(block=1)
print([line for line in open("/proc/self/status") if line.startswith("VmRSS")][0].split()[1])
"""


def resident_mb(setting: str) -> int:
    """Return the resident size of a process that frees 200 MB and then creates and frees many protobuf messages."""
    root = str(Path(trimming.__file__).parents[2])
    environment = {**os.environ, "PYTHONPATH": root, "PARAMSERVER_MALLOC": setting}
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, env=environment, check=True
    )
    assert ("unchanged" in result.stdout) == (setting == "default"), result.stdout
    return int(result.stdout.split()[-1]) >> 10


def test_freeing_messages_trims_the_heap_only_with_malloc_default() -> None:
    assert resident_mb("keep") > FREED_MB
    assert resident_mb("default") < FREED_MB // 2


def test_disabling_trimming_twice_succeeds() -> None:
    program = "from paramserver.common.trimming import keep_protobuf_from_trimming as keep; print(keep(), keep())"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert result.stdout.split() == ["True", "True"]


def test_unsupported_or_missing_protobuf_library_is_not_patched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path / "library.so"
    other.write_bytes(b"\x7fELF\x01\x01" + bytes(100))  # A 32-bit ELF header.
    assert not trimming._redirect(str(other))
    monkeypatch.setitem(sys.modules, "google._upb", None)
    assert not trimming.keep_protobuf_from_trimming()

"""Transparent huge pages for the heap."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from paramserver.common import allocator as hugepages

USED_MB = 200
PROGRAM = f"""
from paramserver.common.allocator import give_back_free_memory, keep_memory
import re

def sample_pages():
    flags, huge = "", 0
    inside = False
    for line in open("/proc/self/smaps"):
        if re.match("[0-9a-f]+-", line):
            inside = "[heap]" in line
        elif inside and line.startswith("VmFlags:"):
            flags += line
        elif inside and line.startswith("AnonHugePages:"):
            huge += int(line.split()[1])
    resident = [line for line in open("/proc/self/status") if line.startswith("VmRSS")][0].split()[1]
    return " hg" in flags, huge >> 10, int(resident) >> 10

before = sample_pages()
said = "huge pages" in keep_memory()
log = b"x" * (64 << 20)
del log
give_back_free_memory()
asked = sample_pages()
blocks = [b"x" * (1 << 20) for _ in range({USED_MB})]
used = sample_pages()
print(said, asked[0], asked[2] - before[2], used[1], used[2] - asked[2])
"""


def test_heap_uses_huge_pages_without_extra_resident_memory() -> None:
    """Enabling huge pages and freeing a startup buffer adds less than 20 MB of resident memory. Later allocations
    mostly use huge pages, if the kernel allows them.
    """
    root = str(Path(hugepages.__file__).parents[2])
    environment = {**os.environ, "PYTHONPATH": root, "PARAMSERVER_MALLOC": "keep"}
    environment.pop("GLIBC_TUNABLES", None)
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, env=environment, check=True
    )
    reported, advised, startup_mb, huge, used_mb = result.stdout.split()
    assert reported == advised
    assert int(startup_mb) < 20
    assert USED_MB - 1 <= int(used_mb) < USED_MB + 20
    allowed = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    kernel_allows = allowed.exists() and "[never]" not in allowed.read_text()
    assert (int(huge) > USED_MB // 2) == (kernel_allows and advised == "True")

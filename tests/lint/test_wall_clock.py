"""Tests that only the listed modules read the wall clock, which can jump and drift.

All other code measures durations with an injected monotonic clock, and leases expire through log commands.
"""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WALL = {
    ("time", "time"),
    ("time", "time_ns"),
    ("time", "localtime"),
    ("time", "gmtime"),
    ("time", "ctime"),
    ("time", "asctime"),
    ("time", "strftime"),
    ("time", "clock_gettime"),
    ("datetime", "now"),
    ("datetime", "utcnow"),
    ("datetime", "today"),
    ("date", "today"),
}
MAY_READ = re.compile("|".join([r"from (?:date)?time import", *(rf"{owner}\.{name}\b" for owner, name in WALL)]))
"""Finds the few files that are worth parsing. It relies on the formatter, which puts no space around a dot."""

ALLOWED = {
    "paramserver/server/fault_injection/clock.py": "injects clock jumps",
    "paramserver/lab/chaos/run.py": "dates a result",
    "paramserver/server/waiting_room.py": "dates a founding, which only servers of 0.10.0 compare",
    "paramserver/admin/certificates.py": "dates certificates",
    "paramserver/admin/backup.py": "raises lock tokens by the time since a backup",
    "paramserver/admin/backup_checks.py": "checks that a restore could raise the lock tokens",
    "worker/publish/runs/writer.py": "dates a run's versions",
    "worker/publish/runs/file_store.py": "dates a run's versions",
    "paramserver/cli/models/runs.py": "shows the age of a run's versions",
    "worker/adapters/pytorch/run/job/opening.py": "continues the interval between uploads after a restart",
    "paramserver/admin/survivors.py": "shows the age of data directories",
    "paramserver/admin/backup_folder.py": "dates backups",
    "paramserver/server/security/clock.py": "access tokens have an expiry date",
    "paramserver/net/tls_chain.py": "shows the time when a certificate is out of date",
    "paramserver/server/security/expiry.py": "certificates have an expiry date",
    "worker/adapters/pytorch/resume/variables.py": "recognizes the timestamps of a script",
    "worker/adapters/pytorch/run/state/changes.py": "recognizes the timestamps of a script",
}


def reads(source: str) -> list[str]:
    if not MAY_READ.search(source):
        return []
    clock_reads = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and any((node.module, name.name) in WALL for name in node.names):
            clock_reads.append(f"line {node.lineno}: from {node.module} import ...")
        if isinstance(node, ast.Attribute):
            owner = node.value.attr if isinstance(node.value, ast.Attribute) else getattr(node.value, "id", "")
            if (owner, node.attr) in WALL:
                clock_reads.append(f"line {node.lineno}: {owner}.{node.attr}")
    return clock_reads


def test_only_allowed_modules_read_the_wall_clock() -> None:
    paths = [
        path for package in ("consensus", "paramserver", "worker") for path in sorted((ROOT / package).rglob("*.py"))
    ]
    assert len(paths) > 150
    readers = {str(path.relative_to(ROOT)) for path in paths if reads(path.read_text())}
    assert readers == set(ALLOWED)


def test_check_detects_wall_clock_reads() -> None:
    assert reads("import time\nx = time.time()")
    assert reads("from time import time_ns")
    assert reads("import datetime\nx = datetime.datetime.now()")
    assert not reads("import time\nx = time.monotonic()")

"""Implements `paramserver snapshot verify`, which checks a node's snapshot files without contacting its server.

The command reads every byte of every snapshot and writes nothing. It exits with 1 if a file is corrupt, or if a
snapshot that the write-ahead log refers to is missing.
"""

from __future__ import annotations

import json
from dataclasses import asdict

from paramserver.cli import codes, flags
from paramserver.cli.flags import Flag
from paramserver.cli.offline.folder import DATA_DIR_FLAGS, DataFolder, data_dir
from paramserver.cli.text import escape, listing

DESCRIPTION = (
    "Verify the checksums of a node's snapshot files. The command is read-only, and the server may be running."
)
EPILOG = "example:\n  paramserver snapshot verify data/1\n"
FLAGS = (
    *DATA_DIR_FLAGS,
    Flag("--json", "print one JSON object instead of a table"),
)
IN_USE = "a server is using this directory, so files may appear or disappear during the check"


def run(values: flags.Values, problems: list[str]) -> int:
    path = data_dir(values, problems)
    flags.raise_problems(problems, "snapshot verify")
    from paramserver.consensus.storage.inspection import (
        ProblemLocation,
        SnapshotInfo,
        inspect_snapshots,
        recorded_snapshots,
    )

    folder = DataFolder(path)

    def read() -> list[SnapshotInfo | ProblemLocation]:
        recorded = recorded_snapshots(folder.filesystem, folder.wal)
        return list(inspect_snapshots(folder.filesystem, folder.snapshots, recorded))

    def whole(found: list[SnapshotInfo | ProblemLocation]) -> bool:
        return not any(isinstance(each, SnapshotInfo) and each.problem for each in found)

    found = folder.read_with_retries(read, whole)
    files = [each for each in found if isinstance(each, SnapshotInfo)]
    foreign = [each for each in found if isinstance(each, ProblemLocation)]
    ok = whole(found)
    if values["json"]:
        shown = {
            "ok": ok,
            "in_use": folder.in_use,
            "snapshots": [asdict(each) for each in files],
            "foreign": [asdict(each) for each in foreign],
        }
        print(json.dumps(shown))
        return codes.OK if ok else codes.CHECK_FAILED
    if folder.in_use:
        print(f"! {IN_USE}")
    rows = [
        (
            str(each.group),
            each.state,
            str(each.index or ""),
            str(each.term or ""),
            str(each.size_bytes),
            escape(each.path, 400),
        )
        for each in files
    ]
    print("\n".join(listing(("group", "state", "index", "term", "bytes", "file"), rows)))
    for place in foreign:
        print(f"note: {escape(place.path, 400)}: {escape(place.problem, 400)}")
    for each in files:
        if each.problem:
            print(f"! group {each.group}: {escape(each.problem, 400)}")
    print("fine" if ok else "damaged")
    return codes.OK if ok else codes.CHECK_FAILED

"""Implements `paramserver wal dump`, which prints a node's write-ahead log without contacting its server.

The command prints one line per record, shows only the size of each payload, and writes nothing to the data directory.
It exits with 1 if the log is corrupt, or if it has no record of the group given with --group.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING

from paramserver.cli import codes, flags, output
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.offline.folder import DATA_DIR_FLAGS, IN_USE, LOOKS_MAX, DataFolder, data_dir
from paramserver.cli.text import escape

if TYPE_CHECKING:
    from paramserver.consensus.storage.inspection import ProblemLocation, RecordInfo

GROUP_MAX = 2**32 - 1
HEAD = "head"
"""The record type that starts each log segment (file). Such a record does not belong to any one Raft group."""
DESCRIPTION = "Print the records of a node's write-ahead log in replay order. The command is read-only."
EPILOG = "example:\n  paramserver wal dump data/1 --group 1\n"
FLAGS = (
    *DATA_DIR_FLAGS,
    Flag("--group", "print only this group's records", flags.integer(0, GROUP_MAX), metavar="GROUP"),
    Flag("--json", "print one JSON object per line"),
)


def run(values: flags.Values, problems: list[str]) -> int:
    path = data_dir(values, problems)
    flags.raise_problems(problems, "wal dump")
    from paramserver.consensus.storage.errors import StorageError
    from paramserver.consensus.storage.inspection import ProblemLocation, dump_log

    folder = DataFolder(path)
    group, bad, shown = values["group"], 0, 0
    seen: set[int] = set()
    """The groups that have records in the log."""
    if folder.in_use and not values["json"]:
        print(f"! {IN_USE}")
    for left in reversed(range(LOOKS_MAX)):
        try:
            for each in dump_log(folder.filesystem, folder.wal):
                if isinstance(each, ProblemLocation):
                    bad += 1
                else:
                    if each.kind != HEAD:
                        seen.add(each.group)
                    if group is not None and each.group != group:
                        continue
                shown += 1
                print(json.dumps(_as_json(each)) if values["json"] else _line(each))
                if output.unread():
                    break
            break
        except (StorageError, FileNotFoundError) as error:  # a running server may recycle a segment at any time
            if shown or not left or not folder.in_use:
                raise folder.unreadable(error) from None
    if group is not None and group not in seen:
        others = ", ".join(map(str, sorted(seen))) or "no group"
        raise CommandError(
            f"--group {group}: {folder.wal} has no records of this group",
            f"groups with records: {others}; paramserver wal verify lists all replicas",
        )
    return codes.CHECK_FAILED if bad else codes.OK


def _as_json(each: RecordInfo | ProblemLocation) -> dict[str, object]:
    return asdict(each)


def _line(each: RecordInfo | ProblemLocation) -> str:
    from paramserver.consensus.storage.inspection import ProblemLocation

    if isinstance(each, ProblemLocation):
        return f"! {escape(each.path)} offset {each.offset}: {escape(each.problem, 400)}"
    return " ".join(_words(each))


def _words(record: RecordInfo) -> Iterator[str]:
    yield f"{record.segment}:{record.offset:<9} batch {record.batch:<6} {record.kind:<10}"
    if record.kind != HEAD:
        yield f"group {record.group:<4} term {record.term:<5} index {record.index:<8}"
    yield f"{record.length:>8} bytes"
    if record.detail:
        yield escape(record.detail, 300)

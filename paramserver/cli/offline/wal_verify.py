"""Implements `paramserver wal verify`, which checks a node's write-ahead log without contacting its server.

The command applies the same checks as a server at startup, and writes nothing. It exits with 1 if any data that had
been synced to disk is corrupt.
"""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from paramserver.cli import codes, flags
from paramserver.cli.flags import Flag
from paramserver.cli.offline.folder import DATA_DIR_FLAGS, IN_USE, DataFolder, data_dir
from paramserver.cli.text import SENTENCE_MAX, escape, listing

if TYPE_CHECKING:
    from paramserver.consensus.storage.inspection import LogInfo

DESCRIPTION = "Verify a node's write-ahead log. The command is read-only, and the server may be running or stopped."
EPILOG = """example:
  paramserver wal verify data/1

Exits with 1 if the log is corrupt. A torn tail (an incomplete last write) is not corruption, because it was never
acknowledged. Corruption that an earlier start already handled is shown as a note.
"""
FLAGS = (
    *DATA_DIR_FLAGS,
    Flag("--json", "print one JSON object instead of tables"),
)


def run(values: flags.Values, problems: list[str]) -> int:
    path = data_dir(values, problems)
    flags.raise_problems(problems, "wal verify")
    from paramserver.consensus.storage.inspection import inspect_log

    folder = DataFolder(path)
    owner, trouble = folder.identity()
    found = folder.read_with_retries(
        lambda: inspect_log(folder.filesystem, folder.wal, owner), lambda found: not found.damage
    )
    if values["json"]:
        print(json.dumps(as_json(found, folder, trouble)))
    else:
        print("\n".join(lines(found, folder, trouble)))
    return codes.CHECK_FAILED if found.damage or trouble else codes.OK


def as_json(found: LogInfo, folder: DataFolder, identity_problem: str) -> dict[str, Any]:
    ok = not found.damage and not identity_problem
    return {"ok": ok, "in_use": folder.in_use, "identity_problem": identity_problem, **asdict(found)}


def lines(found: LogInfo, folder: DataFolder, identity_problem: str) -> list[str]:
    owner = f"node {found.node} of cluster {found.cluster or 'unknown'}, directory {found.node_uuid or 'unknown'}"
    out = [f"{owner}, incarnation {found.incarnation}"]
    if folder.in_use:
        out.append(f"! {IN_USE}")
    rows = [
        (
            str(each.number),
            f"{each.number:016x}.wal",
            each.part,
            str(each.size_bytes),
            str(each.end) if each.end else "",
            f"{each.first_batch}-{each.last_batch}" if each.end else "",
            str(each.durable_batch) if each.end else "",
        )
        for each in found.segments
    ]
    out += ["", *listing(("segment", "file", "part", "bytes", "end", "batches", "known durable"), rows)]
    groups = [
        (
            str(each.group),
            str(each.replica or ""),
            str(each.term),
            str(each.vote or ""),
            str(each.commit),
            str(each.snapshot_index or ""),
            f"{each.first_index}-{each.last_index}" if each.last_index >= each.first_index else "",
            str(each.entry_bytes),
            "hard state lost" if each.hard_state_lost else "forgetful" if each.forgetful else "",
        )
        for each in found.groups
    ]
    head = ("group", "replica", "term", "vote", "commit", "snapshot", "entries", "bytes", "note")
    out += ["", *listing(head, groups)]
    out += [f"group {group}: replica {replica} was deleted" for group, replica in found.tombstones]
    out.append("")
    if found.discarded_tail_bytes:
        out.append(f"the log ends with a torn tail of {found.discarded_tail_bytes} bytes, which was never acknowledged")
    out += [f"note: {escape(note, SENTENCE_MAX)}" for note in found.notes]
    problems = ([identity_problem] if identity_problem else []) + list(found.damage)
    out += [f"! {escape(problem, SENTENCE_MAX)}" for problem in problems]
    out.append("damaged" if problems else "fine")
    return out

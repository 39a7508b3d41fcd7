"""Flips exactly one bit in the data directory of a stopped server.

The bit is always in data that the server still needs: a durable log entry, or a snapshot that the log refers to. A
directory that a running server uses is rejected.
"""

from __future__ import annotations

import os
import random
from dataclasses import dataclass
from pathlib import Path

from paramserver.consensus.storage.filesystem import ReadOnlyFileSystem, in_use
from paramserver.consensus.storage.inspection import recorded_snapshots
from paramserver.consensus.storage.snapshots import CHUNK_BYTES, HEADER, snapshot_path
from paramserver.consensus.storage.wal.recovery import read_log
from paramserver.consensus.storage.wal.segments import segment_path
from paramserver.processes.errors import ProcessError


class NothingToFlip(ProcessError):
    """The data directory has no suitable log entry or snapshot."""


@dataclass(frozen=True, slots=True)
class Flip:
    """The location of a flipped bit. `index` is the log index of the entry or snapshot, and `offset` is in bytes."""

    path: str
    offset: int
    bit: int
    group: int
    index: int


def bitflip_wal(data_folder: str | Path, draws: random.Random, *, group: int | None = None) -> Flip:
    """Flip a bit in the payload of a committed, durable log entry that is still needed.

    `group` limits the choice to one Raft group. Raises `NothingToFlip` if there is no such entry.
    """
    folder, filesystem = _stopped(data_folder), ReadOnlyFileSystem()
    log = read_log(filesystem, f"{folder}/wal", None)
    places = [
        (number, index, place)
        for number, found in sorted(log.groups.items())
        if group in (None, number)
        for index, place in found.prefix()
        if place.length and index <= found.hard_state.commit and log.durable(place)
    ]
    if not places:
        raise NothingToFlip(
            f"the log in {folder} has no committed, durable entry that is still needed",
            "run the server under load first",
        )
    number, index, place = draws.choice(places)
    path = segment_path(f"{folder}/wal", place.segment)
    return _flip(path, place.offset + draws.randrange(place.length), draws.randrange(8), number, index)


def bitflip_snapshot(data_folder: str | Path, draws: random.Random) -> Flip:
    """Flip a bit in the content of a snapshot that the log refers to. Raises `NothingToFlip`."""
    folder, filesystem = _stopped(data_folder), ReadOnlyFileSystem()
    named = recorded_snapshots(filesystem, f"{folder}/wal")
    found = [
        (number, meta)
        for number, meta in sorted(named.items())
        if meta.size_bytes and filesystem.exists(snapshot_path(f"{folder}/snapshots", number, meta.snapshot_id))
    ]
    if not found:
        raise NothingToFlip(
            f"the log in {folder} refers to no existing snapshot",
            "start servers with a small --snapshot-log-bytes-min and -max, and let them run under load first",
        )
    number, meta = draws.choice(found)
    content = draws.randrange(meta.size_bytes)
    chunk, within = divmod(content, CHUNK_BYTES)
    offset = chunk * (HEADER.size + CHUNK_BYTES) + HEADER.size + within
    path = snapshot_path(f"{folder}/snapshots", number, meta.snapshot_id)
    return _flip(path, offset, draws.randrange(8), number, meta.index)


def _stopped(data_folder: str | Path) -> str:
    folder = str(data_folder)
    if in_use(folder):
        raise ProcessError(f"a running server is using {folder}", "stop it first")
    return folder


def _flip(path: str, offset: int, bit: int, group: int, index: int) -> Flip:
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        (byte,) = os.pread(descriptor, 1, offset)
        os.pwrite(descriptor, bytes([byte ^ 1 << bit]), offset)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    return Flip(path, offset, bit, group, index)

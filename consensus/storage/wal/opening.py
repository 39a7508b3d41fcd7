"""Convert the result of recovery into the in-memory state of an open log.

This module also selects the entries that `Wal.open` must copy into a new segment (log file). After a process restart,
an entry can be readable although it exists only in the page cache. Every entry that is not known to be durable is
therefore written again (W3 recovered-is-rewritten). This module itself writes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.consensus.core.interface import Entry, GroupId
from paramserver.consensus.storage.interface import FileSystem
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.wal.append import entry_record
from paramserver.consensus.storage.wal.live_entries import LiveLog
from paramserver.consensus.storage.wal.records import HEADER_BYTES, Kind, Record
from paramserver.consensus.storage.wal.recovery import CountRead, Recovered, load_entries
from paramserver.consensus.storage.wal.replay import GroupReplay, Position


def entries_to_open(
    filesystem: FileSystem, directory: str, recovered: Recovered, options: WalOptions, count_read: CountRead
) -> tuple[dict[GroupId, list[Entry]], list[Record]]:
    """Return each group's entries, and the COPY records to write to the new segment.

    Only the newest entries include their payloads.
    """
    places = {number: group.prefix() for number, group in recovered.groups.items()}
    live_bytes = sum(place.length for group in places.values() for _, place in group)
    everything = live_bytes <= options.open_copy_bytes_max
    entries: dict[GroupId, list[Entry]] = {}
    copies: list[Record] = []
    for number, found in places.items():
        again = {
            index
            for index, place in found
            if everything or place.segment in recovered.damaged or not recovered.durable(place)
        }
        newest = _newest(found, options.recovered_bytes_max)
        wanted = again.union(index for index, _ in found if index >= newest)
        loaded = load_entries(filesystem, directory, found, wanted, count_read)
        copies += [entry_record(Kind.COPY, number, entry) for entry in loaded if entry.index in again]
        entries[number] = [entry if entry.index >= newest else entry.left_out() for entry in loaded]
    return entries, copies


def _newest(found: Sequence[tuple[int, Position]], bytes_max: int) -> int:
    """Return the lowest index such that the payloads from that index onwards total at most `bytes_max`."""
    held = 0
    for index, place in reversed(found):
        held += place.length
        if held > bytes_max:
            return index + 1
    return 0


def live_log(group: GroupReplay, copied: set[tuple[GroupId, int]], copy_segment: int) -> LiveLog:
    """Build the `LiveLog` of a recovered group. It includes only the entries before the first unreadable entry."""
    live = LiveLog(group.group, group.hard_state, group.snapshot, marks=group.marks, create=group.create)
    live.durable_snapshot_index = group.snapshot.index if group.snapshot is not None else 0
    for index, place in group.prefix():
        # An entry that will be copied gets its new segment number now. Its offset is corrected when the copy is
        # written.
        segment = copy_segment if (group.group, index) in copied else place.segment
        live.extend(index, index, place.term, segment, HEADER_BYTES + place.length, (place.offset,))
    return live

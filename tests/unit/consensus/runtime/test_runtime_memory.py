"""A node that replays its log or catches up keeps little of the log in memory."""

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import Configuration, Entry, EntryKind
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.interface import APPLY_THREAD
from paramserver.consensus.runtime.machine import MachineHost
from tests.unit.consensus.runtime.cluster import Cluster, Journal

COMMAND_BYTES = 2000


def test_entries_wait_on_disk_while_all_groups_together_have_too_much_to_apply():
    """Each of six groups stays within the limit, but their sum is five times as large."""
    limit = 12 * COMMAND_BYTES
    cluster = Cluster(options=RuntimeOptions(applying_bytes_max=limit, slowdown_max=1, prefer_after_ms=0), groups=6)
    cluster.run(2000)
    busy = cluster.nodes[3]
    for handle in busy.runtime.groups.values():
        handle.transfer(1, lambda _: None)
    cluster.until(lambda: sum(handle.leads for handle in cluster.handles()) == 6)
    cluster.until(lambda: not any(handle.leads for handle in busy.runtime.groups.values()))
    cluster.run(500)
    busy.threads.held = {APPLY_THREAD}
    commands = [bytes([number]) * COMMAND_BYTES for number in range(10)]
    for command in commands:
        for handle in (one for one in cluster.handles() if one.leads):
            handle.propose(command, crc32c(command), lambda _: None)
        cluster.run(100)
    entries = [handle.core.entry(index) for handle in busy.runtime.groups.values() for index in range(1, 20)]
    stored = [entry for entry in entries if entry is not None and entry.kind is EntryKind.NORMAL]
    assert len(stored) == 60
    assert sum(len(entry.payload) for entry in stored) <= limit
    busy.threads.held = set()
    cluster.run(500)
    assert busy.machine.commands == commands


def test_postponed_entries_are_applied_in_limited_batches():
    """Each result of a batch would keep a version of the weights in memory."""
    machine, command = Journal(), bytes(COMMAND_BYTES)
    host = MachineHost(
        group=1,
        machine=machine,
        configuration=Configuration((1,)),
        node=1,
        incarnation=1,
        load=tuple,
        batch_bytes=4 * COMMAND_BYTES,
    )
    host._held = True
    host.apply([Entry(1, index, EntryKind.NORMAL, command, crc32c(command)) for index in range(1, 11)])
    host._held = False
    batches = [host.apply(()) for _ in range(3)]
    assert [(len(one.results), one.unfinished, one.waits) for one in batches] == [
        (4, True, False),
        (4, True, False),
        (2, False, False),
    ]

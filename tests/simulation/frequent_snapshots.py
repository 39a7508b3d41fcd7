"""Makes the groups of a simulated cluster take snapshots often, so that most restarts restore one."""

from dataclasses import replace

from paramserver.consensus.runtime.options import ENTRY_MEMORY_BYTES

ENTRIES = 12
"""A group takes a snapshot after this many entries."""


def with_frequent_snapshots(case):
    runtime = replace(case.options.runtime, snapshot_entries_bytes=ENTRIES * ENTRY_MEMORY_BYTES)
    return replace(case, options=replace(case.options, runtime=runtime))

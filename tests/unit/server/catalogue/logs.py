"""Builds the metadata group's state from a list of commands."""

from paramserver.common.checksum import crc32c
from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.server.catalogue import commands, snapshots
from paramserver.server.catalogue.commands import CommandEnvelope
from paramserver.server.catalogue.machine import CatalogueMachine


def after(*log):
    machine = CatalogueMachine((1,))
    for index, command in enumerate(log, start=1):
        payload = commands.encode(CommandEnvelope(command))
        assert machine.apply(Entry(1, index, EntryKind.NORMAL, payload, crc32c(payload))).ok
    return machine


def snapshot_of(machine):
    return b"".join(machine.snapshot())


def in_current_format(path):
    """Return a stored snapshot with the format number that is written today. The later formats only added records."""
    records = list(snapshots._records([path.read_bytes()]))
    records[0].header.format = snapshots.PREVIOUS_FORMAT
    encoded = [record.SerializeToString(deterministic=True) for record in records]
    return b"".join(len(one).to_bytes(4, "little") + one for one in encoded)

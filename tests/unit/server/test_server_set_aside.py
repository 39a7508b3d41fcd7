"""An excluded data directory is kept complete, whenever the power fails while it is set aside (I8 one-founding)."""

import contextlib
import itertools
import random
from types import SimpleNamespace

from paramserver.consensus.storage.errors import StorageError
from paramserver.consensus.storage.memory import MemoryFileSystem, PowerLost
from paramserver.server.catalogue.placement.facts import Founding
from paramserver.server.config import NodeConfig
from paramserver.server.disk import Disk
from paramserver.server.membership.set_aside import Excluded, place_of
from tests.unit.consensus.storage.logs import append


def config_of(directory):
    return NodeConfig(node=1, members={1: "127.0.0.1:7001"}, data_dir=directory, segment_bytes=1 << 16)


def opened(filesystem, directory):
    return Disk.open(config_of(directory), filesystem, take_lock=lambda _: SimpleNamespace(release=lambda: None))


def test_a_power_cut_at_any_call_loses_no_entry():
    outcomes = set()
    for call in itertools.count(1):
        filesystem = MemoryFileSystem()
        filesystem.mkdir("/data")
        disk = opened(filesystem, "/data")
        disk.wal.write([append(1, 1, 1, size=500)])
        disk.wal.sync()
        former, place = disk.identity.uuid, place_of("/data", disk.identity)
        filesystem.faults.stop_call = filesystem.faults.calls + call
        with contextlib.suppress(PowerLost, StorageError):
            disk.set_aside(config_of("/data"), Excluded("it was replaced", Founding()))
        was_interrupted = filesystem.faults.fired
        filesystem.crash(random.Random(call))
        filesystem.faults.stop_call = 0

        disk = opened(filesystem, "/data")
        outcomes.add(is_set_aside := disk.identity.uuid != former)
        if is_set_aside:
            assert (disk.identity.joined, list(disk.recovery.groups)) == (True, [])
            disk = opened(filesystem, place)
        assert (disk.identity.uuid, list(disk.recovery.groups)) == (former, [1])
        if not was_interrupted:
            break
    assert outcomes == {False, True}

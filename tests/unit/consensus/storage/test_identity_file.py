"""Whose folder this is (I2 node-identity): made once, durable, never silently made anew."""

import contextlib
import errno
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from paramserver.consensus.storage import patience
from paramserver.consensus.storage.errors import IdentityMismatch, StorageFailed, UnknownFormat
from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.storage.identity import NodeIdentity, load_or_create
from paramserver.consensus.storage.memory import MemoryFileSystem, PowerLost

CLUSTER = b"k" * 16


def load(disk: MemoryFileSystem, cluster: bytes = CLUSTER, node: int = 1, seed: int = 1) -> NodeIdentity:
    return load_or_create(disk, "/data", cluster, node, random_bytes=random.Random(seed).randbytes)


def test_made_once_and_durable() -> None:
    disk = MemoryFileSystem()
    made = load(disk, seed=1)
    assert len(made.uuid) == 16
    assert (made.peers, made.activated) == ({}, False)
    disk.crash(random.Random(1), torn=False)
    again = load(disk, seed=2)
    assert (again.uuid, again.identity().node_uuid, again.identity().cluster) == (made.uuid, made.uuid, CLUSTER)


def test_peers_and_activation_are_durable() -> None:
    disk = MemoryFileSystem()
    identity = load(disk)
    identity.remember_peer(2, b"2" * 16)
    identity.remember_peer(3, b"3" * 16)
    identity.remember_peer(3, b"3" * 16)
    identity.activate()
    identity.activate()
    disk.crash(random.Random(1), torn=False)
    again = load(disk)
    assert again.peers == {2: b"2" * 16, 3: b"3" * 16} == again.identity().peers
    assert again.activated


def test_a_peer_that_could_not_be_written_down_is_not_held(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else it would be confirmed when it asks again, and forgotten in the next life (I2 node-identity)."""
    disk = MemoryFileSystem()
    identity = load(disk)

    def full(path: str, *, create: bool = False) -> None:
        raise OSError(errno.ENOSPC, "no space left on device")

    with monkeypatch.context() as now:
        now.setattr(disk, "open", full)
        with pytest.raises(StorageFailed):
            identity.remember_peer(2, b"2" * 16)
    assert identity.peers == {}
    identity.remember_peer(2, b"2" * 16)
    disk.crash(random.Random(1), torn=False)
    assert load(disk).peers == {2: b"2" * 16}


def test_another_folder_under_a_known_node_is_refused() -> None:
    identity = load(MemoryFileSystem())
    identity.remember_peer(2, b"2" * 16)
    with pytest.raises(IdentityMismatch, match="it was wiped or replaced"):
        identity.remember_peer(2, b"X" * 16)
    with pytest.raises(IdentityMismatch):
        identity.remember_peer(1, b"X" * 16)
    with pytest.raises(IdentityMismatch, match="3 bytes"):
        identity.remember_peer(3, b"abc")
    assert identity.peers == {2: b"2" * 16}


def test_another_owner_is_refused() -> None:
    disk = MemoryFileSystem()
    load(disk)
    with pytest.raises(IdentityMismatch, match="belongs to node 1"):
        load(disk, node=2)
    with pytest.raises(IdentityMismatch, match="start this node with its own directory"):
        load(disk, cluster=b"z" * 16)


def test_damage_is_refused_never_replaced() -> None:
    disk = MemoryFileSystem()
    load(disk).remember_peer(2, b"2" * 16)
    size = len(disk.read("/data/identity"))
    for offset in range(size):
        disk.flip_bit("/data/identity", offset, offset % 8)
        with pytest.raises(IdentityMismatch, match="damaged"):
            load(disk)
        disk.flip_bit("/data/identity", offset, offset % 8)
    load(disk)


def test_a_log_without_identity_is_refused() -> None:
    disk = MemoryFileSystem()
    load(disk)
    disk.mkdir("/data/wal")
    disk.open("/data/wal/0000000000000001.wal", create=True)
    disk.unlink("/data/identity")
    with pytest.raises(IdentityMismatch, match="missing"):
        load(disk)


def test_a_newer_format_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryFileSystem()
    monkeypatch.setattr("paramserver.consensus.storage.identity.FORMAT_VERSION", 9)
    load(disk)
    monkeypatch.undo()
    with pytest.raises(UnknownFormat, match="format 9"):
        load(disk)


def test_lives_only_go_up_and_belong_to_a_folder() -> None:
    disk = MemoryFileSystem()
    identity = load(disk)
    identity.meet(2, b"2" * 16, 3, b"early")
    assert identity.lives == {}, "a folder that is not known is none to remember lives of"
    identity.remember_peer(2, b"2" * 16)
    for incarnation, life in ((3, b"a"), (2, b"b"), (3, b"c")):
        identity.meet(2, b"2" * 16, incarnation, life)
    disk.crash(random.Random(1))
    again = load(disk)
    assert again.lives == {2: (3, b"a")}
    again.replace_peer(2, b"X" * 16)
    again.meet(2, b"2" * 16, 9, b"late")
    assert load(disk).lives == {}


def test_features_are_durable_and_belong_to_a_data_directory() -> None:
    disk = MemoryFileSystem()
    identity = load(disk)
    identity.remember_peer(2, b"2" * 16)
    identity.remember_features(2, b"2" * 16, {"cut", "tables"})
    disk.crash(random.Random(1))
    again = load(disk)
    assert again.features == {2: {"cut", "tables"}}
    again.replace_peer(2, b"X" * 16)
    again.remember_features(2, b"2" * 16, {"cut"})
    assert load(disk).features == {}


@pytest.mark.parametrize("fault", ["stop", "fail"])
def test_a_crash_at_every_call_keeps_what_was_told(fault: str) -> None:
    for call in range(1, 1000):
        disk = MemoryFileSystem()
        if fault == "stop":
            disk.faults.stop_call = call
        else:
            disk.faults.fail_call = call
        uuid, peers, activated, met = b"", 0, False, 0
        try:
            identity = load(disk, seed=1)
            uuid = identity.uuid
            for node in (2, 3):
                identity.remember_peer(node, bytes([node]) * 16)
                peers = node
            identity.activate()
            activated = True
            for incarnation in (4, 5):
                identity.meet(3, bytes([3]) * 16, incarnation, b"life")
                met = incarnation
        except (PowerLost, StorageFailed):
            pass
        fired = disk.faults.fired
        disk.crash(random.Random(call))
        disk.faults.stop_call = disk.faults.fail_call = 0
        again = load(disk, seed=2)
        assert not uuid or again.uuid == uuid
        assert len(again.peers) >= max(0, peers - 1)
        assert again.activated >= activated
        assert again.lives.get(3, (0, b""))[0] >= met
        if not fired:
            return
    pytest.fail("a run without a fault never came")


def test_whoever_gets_no_descriptor_waits_for_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer that introduces itself while connections take all there are."""
    monkeypatch.setattr(patience, "PAUSE_S", 0)
    disk = MemoryFileSystem()
    identity = load(disk, seed=1)
    disk.faults.no_descriptor_call, disk.faults.no_descriptor_more = disk.faults.descriptor_calls + 1, 5
    identity.remember_peer(2, b"2" * 16)
    assert disk.faults.fired
    assert load(disk).peers == {2: b"2" * 16}


def test_two_processes_on_one_folder(tmp_path: object) -> None:
    lock = DirectoryLock(f"{tmp_path}/data")
    with pytest.raises(IdentityMismatch, match="in use by another process"):
        DirectoryLock(f"{tmp_path}/data")
    lock.release()
    lock.release()
    DirectoryLock(f"{tmp_path}/data").release()


def test_two_threads_may_change_it_at_a_time(tmp_path: object) -> None:
    """As when one member refuses this node while another one has just been met: both are written down."""
    both = threading.Barrier(2)

    class Meeting(OsFileSystem):
        def rename(self, source: str, target: str) -> None:
            with contextlib.suppress(threading.BrokenBarrierError):
                both.wait(0.2)
            super().rename(source, target)

    made = load_or_create(OsFileSystem(), f"{tmp_path}/a", CLUSTER, 3)
    made._filesystem = Meeting()
    with ThreadPoolExecutor(2) as threads:
        changes = [threads.submit(made.remember_peer, 1, b"1" * 16), threads.submit(made.join)]
    for change in changes:
        change.result()
    again = load_or_create(OsFileSystem(), f"{tmp_path}/a", CLUSTER, 3)
    assert (again.peers, again.joined) == ({1: b"1" * 16}, True)


def test_on_a_real_disk(tmp_path: object) -> None:
    disk = OsFileSystem()
    made = load_or_create(disk, f"{tmp_path}/a/b", CLUSTER, 3)
    made.remember_peer(1, b"1" * 16)
    again = load_or_create(disk, f"{tmp_path}/a/b", CLUSTER, 3)
    assert (again.uuid, again.peers) == (made.uuid, {1: b"1" * 16})

"""The identity file records which node owns a data directory, and which peers it knows (I2 node-identity)."""

import contextlib
import errno
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from paramserver.consensus.storage import patience
from paramserver.consensus.storage.errors import IdentityMismatch, StorageFailed, UnknownFormat
from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.storage.identity import NodeIdentity, load_or_create
from paramserver.consensus.storage.memory import MemoryFileSystem, PowerLost
from paramserver.consensus.storage.small_files import read_small

CLUSTER = b"k" * 16


def load(disk: MemoryFileSystem, cluster: bytes = CLUSTER, node: int = 1, seed: int = 1) -> NodeIdentity:
    return load_or_create(disk, "/data", cluster, node, random_bytes=random.Random(seed).randbytes)


def test_identity_is_created_once_and_survives_power_cut() -> None:
    """The identity is created, power is lost, and it is loaded with a different random seed. The node keeps its
    UUID.
    """
    disk = MemoryFileSystem()
    created = load(disk, seed=1)
    assert len(created.uuid) == 16
    assert (created.peers, created.activated) == ({}, False)
    disk.crash(random.Random(1), torn=False)
    again = load(disk, seed=2)
    assert (again.uuid, again.identity().node_uuid, again.identity().cluster) == (created.uuid, created.uuid, CLUSTER)


def test_peers_and_activation_are_durable() -> None:
    """A node records two peers and its activation, repeating some of the calls. All of it survives a power cut."""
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


def test_peer_is_not_remembered_if_write_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, the node would confirm the peer on a retry and forget it after a restart (I2 node-identity)."""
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


def test_conflicting_or_malformed_peer_uuid_is_rejected() -> None:
    """A different UUID for a known peer or for the node itself is rejected, as is a three-byte UUID. The recorded
    peers do not change.
    """
    identity = load(MemoryFileSystem())
    identity.remember_peer(2, b"2" * 16)
    with pytest.raises(IdentityMismatch, match="it was wiped or replaced"):
        identity.remember_peer(2, b"X" * 16)
    with pytest.raises(IdentityMismatch):
        identity.remember_peer(1, b"X" * 16)
    with pytest.raises(IdentityMismatch, match="3 bytes"):
        identity.remember_peer(3, b"abc")
    assert identity.peers == {2: b"2" * 16}


def test_directory_of_another_node_or_cluster_is_rejected() -> None:
    disk = MemoryFileSystem()
    load(disk)
    with pytest.raises(IdentityMismatch, match="belongs to node 1"):
        load(disk, node=2)
    with pytest.raises(IdentityMismatch, match="start this node with its own directory"):
        load(disk, cluster=b"z" * 16)


def test_corrupt_identity_file_is_rejected_not_replaced() -> None:
    """One bit is flipped in each byte of the identity file in turn, and every load raises. The file loads again once
    it is restored.
    """
    disk = MemoryFileSystem()
    load(disk).remember_peer(2, b"2" * 16)
    size = len(disk.read("/data/identity"))
    for offset in range(size):
        disk.flip_bit("/data/identity", offset, offset % 8)
        with pytest.raises(IdentityMismatch, match="damaged"):
            load(disk)
        disk.flip_bit("/data/identity", offset, offset % 8)
    load(disk)


def test_log_without_identity_file_is_rejected() -> None:
    """The directory has a log segment, but its identity file was deleted. Loading raises instead of creating a new
    identity.
    """
    disk = MemoryFileSystem()
    load(disk)
    disk.mkdir("/data/wal")
    disk.open("/data/wal/0000000000000001.wal", create=True)
    disk.unlink("/data/identity")
    with pytest.raises(IdentityMismatch, match="missing"):
        load(disk)


def test_newer_identity_format_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryFileSystem()
    monkeypatch.setattr("paramserver.consensus.storage.identity.FORMAT_VERSION", 9)
    load(disk)
    monkeypatch.undo()
    with pytest.raises(UnknownFormat, match="format 9"):
        load(disk)


def test_a_sealed_identity_keeps_its_format_and_its_protocol():
    stored = (Path(__file__).parents[3] / "compat/identity-3").read_bytes()
    made = load(disk := MemoryFileSystem())
    made.use_protocol("paxos")
    made.seal()
    assert read_small(disk, "/data/identity", len(stored)) == stored
    load(disk).remember_peer(2, b"p" * 16)
    assert (load(disk).sealed, load(disk).protocol, load(disk).peers) == (True, "paxos", {2: b"p" * 16})


def test_peer_incarnation_only_increases_and_resets_on_replacement() -> None:
    """The highest incarnation of a known peer is stored durably. It is discarded when the peer gets a new data
    directory.
    """
    disk = MemoryFileSystem()
    identity = load(disk)
    identity.meet(2, b"2" * 16, 3, b"early")
    assert identity.lives == {}, "an unknown peer's incarnation must not be stored"
    identity.remember_peer(2, b"2" * 16)
    for incarnation, life in ((3, b"a"), (2, b"b"), (3, b"c")):
        identity.meet(2, b"2" * 16, incarnation, life)
    disk.crash(random.Random(1))
    again = load(disk)
    assert again.lives == {2: (3, b"a")}
    again.replace_peer(2, b"X" * 16)
    again.meet(2, b"2" * 16, 9, b"late")
    assert load(disk).lives == {}


def test_peer_features_are_durable_and_reset_on_replacement() -> None:
    """A peer's features survive a crash. After it gets a new data directory, features reported under the old UUID
    are ignored.
    """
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
def test_completed_identity_updates_survive_fault_at_every_call(fault: str) -> None:
    """After a power cut or I/O error at any call, the file holds every update that had returned."""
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
        except PowerLost, StorageFailed:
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
    pytest.fail("the scenario exceeded the limit on I/O calls")


def test_identity_update_retries_when_out_of_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Open connections may use up all file descriptors. `remember_peer` retries until it can store the peer."""
    monkeypatch.setattr(patience, "PAUSE_S", 0)
    disk = MemoryFileSystem()
    identity = load(disk, seed=1)
    disk.faults.no_descriptor_call, disk.faults.no_descriptor_more = disk.faults.descriptor_calls + 1, 5
    identity.remember_peer(2, b"2" * 16)
    assert disk.faults.fired
    assert load(disk).peers == {2: b"2" * 16}


def test_directory_lock_is_exclusive_until_released(tmp_path: object) -> None:
    lock = DirectoryLock(f"{tmp_path}/data")
    with pytest.raises(IdentityMismatch, match="in use by another process"):
        DirectoryLock(f"{tmp_path}/data")
    lock.release()
    lock.release()
    DirectoryLock(f"{tmp_path}/data").release()


def test_concurrent_identity_updates_are_both_stored(tmp_path: object) -> None:
    """One thread records a peer while another records that the node has joined. The file contains both changes."""
    both = threading.Barrier(2)

    class RacingFileSystem(OsFileSystem):
        def rename(self, source: str, target: str) -> None:
            with contextlib.suppress(threading.BrokenBarrierError):
                both.wait(0.2)
            super().rename(source, target)

    created = load_or_create(OsFileSystem(), f"{tmp_path}/a", CLUSTER, 3)
    created._filesystem = RacingFileSystem()
    with ThreadPoolExecutor(2) as threads:
        changes = [threads.submit(created.remember_peer, 1, b"1" * 16), threads.submit(created.join)]
    for change in changes:
        change.result()
    again = load_or_create(OsFileSystem(), f"{tmp_path}/a", CLUSTER, 3)
    assert (again.peers, again.joined) == ({1: b"1" * 16}, True)


def test_identity_round_trips_on_real_disk(tmp_path: object) -> None:
    disk = OsFileSystem()
    created = load_or_create(disk, f"{tmp_path}/a/b", CLUSTER, 3)
    created.remember_peer(1, b"1" * 16)
    again = load_or_create(disk, f"{tmp_path}/a/b", CLUSTER, 3)
    assert (again.uuid, again.peers) == (created.uuid, {1: b"1" * 16})

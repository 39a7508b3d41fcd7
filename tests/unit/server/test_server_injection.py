"""Fault injection for a server's disk and clock, and the socket that controls it."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.wal.segments import segment_path
from paramserver.lab.faults import NodeFaults
from paramserver.processes.errors import ProcessError
from paramserver.processes.patience import Patience
from paramserver.server import directory
from paramserver.server.config import NodeConfig
from paramserver.server.fault_injection import clock as clocks
from paramserver.server.fault_injection import control
from paramserver.server.fault_injection.clock import ClockFaults
from paramserver.server.fault_injection.control import Injection
from paramserver.server.fault_injection.disk import DiskFaults, FaultyFileSystem
from paramserver.v1 import paramserver_pb2 as pb

HOUR_S = 3600.0


@pytest.fixture
def faults() -> DiskFaults:
    return DiskFaults()


@pytest.fixture
def disk(faults: DiskFaults) -> FaultyFileSystem:
    return FaultyFileSystem(OsFileSystem(), faults)


@pytest.fixture
def injection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Injection]:
    """Provide an `Injection` that does not replace the test process's clock."""
    monkeypatch.setattr(ClockFaults, "install", lambda self: None)
    instance = Injection(str(tmp_path / "faults.socket"))
    yield instance
    instance.close()


def test_file_system_works_normally_without_faults(disk: FaultyFileSystem, tmp_path: Path) -> None:
    """With no fault set, the wrapper passes writes, syncs, renames and reads through to the real file system."""
    disk.mkdir(str(tmp_path / "a" / "b"))
    path = str(tmp_path / "a" / "b" / "file")
    file = disk.open(path, create=True)
    file.preallocate(8)
    file.pwrite([b"one", memoryview(b"two")], 1)
    file.datasync()
    disk.sync_directory(str(tmp_path / "a" / "b"))
    disk.rename(path, path + "2")
    assert (file.size(), file.pread(100, 0)) == (8, b"\0onetwo\0")
    file.close()
    assert disk.listdir(str(tmp_path / "a" / "b")) == ["file2"]
    assert disk.exists(path + "2")
    disk.unlink(path + "2")
    assert disk.boot_id() == OsFileSystem().boot_id()


def test_slow_disk_delays_writes_and_syncs_until_healed(
    disk: FaultyFileSystem, faults: DiskFaults, tmp_path: Path
) -> None:
    """Each write and sync takes at least 30 ms. Clearing the fault releases a sync that is waiting out a 60 s delay."""
    file = disk.open(str(tmp_path / "file"), create=True)
    faults.set(slow_ms=30)
    for write in (lambda: file.pwrite([b"x"], 0), file.datasync, lambda: disk.sync_directory(str(tmp_path))):
        started_s = time.monotonic()
        write()
        assert time.monotonic() - started_s >= 0.03
    assert faults.counts["slow"] == 3
    assert file.pread(1, 0) == b"x"
    faults.set(slow_ms=60_000)
    waiting = threading.Thread(target=file.datasync)
    waiting.start()
    patience = Patience(5)
    while faults.counts["slow"] < 4:
        assert not patience.over, "the call does not wait"
        time.sleep(0.001)
    faults.set(slow_ms=0)
    waiting.join()
    file.close()


def test_full_disk_fails_only_operations_that_allocate(
    disk: FaultyFileSystem, faults: DiskFaults, tmp_path: Path
) -> None:
    """Growing a file or creating a file or directory raises ENOSPC. Overwriting, syncing and renaming still work."""
    file = disk.open(str(tmp_path / "file"), create=True)
    file.preallocate(10)
    faults.set(full=True)
    file.pwrite([b"inside"], 4)
    file.datasync()
    for grow in (
        lambda: file.pwrite([b"over"], 8),
        lambda: file.preallocate(11),
        lambda: disk.open(str(tmp_path / "new"), create=True),
        lambda: disk.mkdir(str(tmp_path / "folder")),
    ):
        with pytest.raises(OSError) as caught:
            grow()
        assert caught.value.errno == errno.ENOSPC
    assert (file.size(), os.listdir(tmp_path)) == (10, ["file"])
    disk.rename(str(tmp_path / "file"), str(tmp_path / "other"))
    disk.open(str(tmp_path / "other"), create=True).close()
    assert faults.counts["full"] == 4
    faults.set(full=False)
    file.pwrite([b"over"], 8)
    file.close()


def test_failed_save_keeps_the_previous_node_directory(
    disk: FaultyFileSystem, faults: DiskFaults, tmp_path: Path
) -> None:
    """Saving version 2 fails on a full disk, and version 1 still loads. Version 3 is saved once there is space."""
    directory.save(disk, str(tmp_path), pb.Directory(version=1))
    faults.set(full=True)
    with pytest.raises(StorageFull, match="no space"):
        directory.save(disk, str(tmp_path), pb.Directory(version=2))
    assert directory.load(disk, str(tmp_path)) == pb.Directory(version=1)
    faults.set(full=False)
    directory.save(disk, str(tmp_path), pb.Directory(version=3))
    assert directory.load(disk, str(tmp_path)) == pb.Directory(version=3)


def test_injected_sync_error_fails_exactly_one_sync(disk: FaultyFileSystem, faults: DiskFaults, tmp_path: Path) -> None:
    """One sync error is injected. The log's first `datasync()` fails with EIO, and the second succeeds."""
    file = disk.open(segment_path(str(tmp_path), 1), create=True)
    faults.set(sync_errors=1)
    directory.save(disk, str(tmp_path), pb.Directory(version=1))  # The server would survive an error here.
    with pytest.raises(OSError) as caught:
        file.datasync()
    assert caught.value.errno == errno.EIO
    file.datasync()
    file.close()


def test_the_wall_clock_jumps_and_drifts_and_heals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Jumps and drift add up to the expected offset. Healing returns the clock to the real time."""
    real_ns = [10**18]
    monkeypatch.setattr(clocks, "_real_ns", lambda: real_ns[0])
    clock = ClockFaults()
    clock.set(jump_s=2 * HOUR_S)
    assert clock.time_ns() == 10**18 + 7200 * 10**9
    clock.set(drift=0.5)
    real_ns[0] += 10 * 10**9
    assert clock.time_ns() - real_ns[0] == 7205 * 10**9
    clock.set(drift=0.0, jump_s=-4 * HOUR_S)
    assert clock.time_ns() - real_ns[0] == -7195 * 10**9
    clock.heal()
    assert clock.time() == real_ns[0] / 1e9


def test_clock_fault_does_not_affect_grpc_or_monotonic_time(tmp_path: Path) -> None:
    """A one-day jump shifts `time.time` and `time.time_ns`, but not gRPC deadlines or `time.monotonic`."""
    script = """
import grpc.aio._utils, time
from paramserver.server.fault_injection.clock import ClockFaults
clock, before, monotonic = ClockFaults(), time.time(), time.monotonic()
clock.install()
clock.set(jump_s=86_400)
days = lambda later, earlier: round((later - earlier) / 86_400)
assert days(time.time(), before) == days(time.time_ns() / 1e9, before) == 1
assert days(grpc.aio._utils.time.time(), before) == days(time.monotonic(), monotonic) == 0
assert days(grpc.aio._utils._timeout_to_deadline(1.0), before) == 0
"""
    subprocess.run([sys.executable, "-c", script], check=True)


def test_the_harness_turns_faults_on_and_off(injection: Injection, tmp_path: Path) -> None:
    """Faults set through the owner-only socket appear in the state and in the alarm. `heal` clears all of them."""
    faults = NodeFaults(1, str(tmp_path / "faults.socket"))
    assert (tmp_path / "faults.socket").stat().st_mode & 0o777 == 0o600
    faults.disk(slow_ms=5)
    faults.disk(full=True)
    faults.disk(fsync_error=True)
    faults.clock(jump_s=60, drift=0.1)
    state = faults.state()
    assert (state.slow_ms, state.full, state.sync_errors, state.jump_s, state.drift) == (5, True, 1, 60, 0.1)
    assert "slow_ms 5, full 1, sync_errors 1, jump_s 60, drift 0.1" in injection.alarm()
    faults.heal()
    state = faults.state()
    assert (state.slow_ms, state.full, state.sync_errors, state.jump_s, state.drift) == (0, False, 0, 0, 0)
    assert "for tests only; active faults: none" in injection.alarm()


def test_a_failed_sync_may_end_the_server_before_it_responds(tmp_path: Path) -> None:
    """Any other fault needs its response, and a server that is not running is always an error."""
    path = str(tmp_path / "faults.socket")
    faults = NodeFaults(1, path)
    with socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor(1) as server:
        listener.bind(path)
        listener.listen()

        def read_and_exit() -> None:
            with listener.accept()[0] as connection, connection.makefile("rb") as lines:
                lines.readline()

        server.submit(read_and_exit)
        faults.disk(fsync_error=True)
        server.submit(read_and_exit)
        with pytest.raises(ProcessError, match="it closed the connection"):
            faults.disk(full=True)
    with pytest.raises(ProcessError, match="does not respond"):
        faults.disk(fsync_error=True)


def test_stall_pauses_the_interpreter_or_the_event_loop(injection: Injection, tmp_path: Path) -> None:
    """A 0.2 s interpreter stall pauses the test's thread. A loop stall delays a coroutine by at least 0.2 s."""
    faults = NodeFaults(1, str(tmp_path / "faults.socket"))
    started_s = time.monotonic()
    faults.stall(0.2)
    latest_s = started_s + 30
    gap_s, seen_s = 0.0, started_s
    while gap_s < 0.15 and seen_s < latest_s:  # The stall pauses this thread too.
        time.sleep(0.001)
        now_s = time.monotonic()
        gap_s, seen_s = max(gap_s, now_s - seen_s), now_s
    assert gap_s >= 0.15

    async def measure_duration() -> float:
        injection.watch(asyncio.get_running_loop())
        started_s = time.monotonic()
        await asyncio.to_thread(faults.stall, 0.2, loop_only=True)
        await asyncio.sleep(0.05)
        return time.monotonic() - started_s

    assert asyncio.run(measure_duration()) >= 0.2


@pytest.mark.parametrize(
    ("request_", "expected_text"),
    [
        ({"op": "melt"}, "op is 'melt'; expected disk, clock, stall, lanes, heal or state"),
        ({"op": "lanes", "how": "melt"}, "how is 'melt'; expected 'cut', 'dead' or 'trickle'"),
        ({"op": "lanes", "how": "cut"}, "direction is None; expected 'to_server' or 'to_worker'"),
        ({"op": "lanes", "how": "trickle", "direction": "to_server", "bytes_per_s": 0}, "bytes_per_s is 0"),
        ({"op": "disk", "slow_ms": -1}, "slow_ms is -1; expected a number from 0 to 60000"),
        ({"op": "disk", "full": 1}, "full is 1; expected true or false"),
        ({"op": "disk", "fast": 1}, "fast"),
        ({"op": "clock", "jump_s": "1h"}, "jump_s is '1h'; expected a number"),
        ({"op": "stall", "seconds": 3600, "what": "loop"}, "seconds is 3600; expected a number from 0 to 60"),
        ({"op": "stall", "seconds": 1, "what": "node"}, "what is 'node'; expected 'interpreter' or 'loop'"),
        ({}, "KeyError: 'op'"),
    ],
)
def test_invalid_fault_request_is_rejected(
    injection: Injection, tmp_path: Path, request_: dict[str, object], expected_text: str
) -> None:
    faults = NodeFaults(1, str(tmp_path / "faults.socket"))
    with pytest.raises(ProcessError) as caught:
        faults._client.ask(request_)
    assert expected_text in str(caught.value)
    assert faults.state().slow_ms == 0


def test_stale_socket_is_replaced_but_a_regular_file_is_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault injection starts on the path of a leftover socket and removes it on close. With a regular file at that
    path, it raises and keeps the file.
    """
    monkeypatch.setattr(ClockFaults, "install", lambda self: None)
    path = tmp_path / "faults.socket"
    control._listen(str(path)).close()  # a killed process leaves it
    Injection(str(path)).close()
    assert not path.exists()
    path.write_text("mine")
    with pytest.raises(OSError):
        Injection(str(path))
    assert path.read_text() == "mine"


def test_fault_injection_is_off_by_default_and_requires_loopback() -> None:
    """Validation rejects fault injection with a non-loopback client or peer address, and with a socket path that is
    too long.
    """
    members = {1: "127.0.0.1:7001"}
    assert NodeConfig(node=1, members=members, data_dir="d").fault_injection == ""
    assert NodeConfig(node=1, members=members, data_dir="d", fault_injection="s").validate() == []
    elsewhere = NodeConfig(
        node=1, members=members, data_dir="d", listen="0.0.0.0:7001", allow_remote=True, fault_injection="s"
    )
    assert elsewhere.validate() == [
        "fault_injection is only for tests on one machine, and 0.0.0.0:7001 is not loopback; remove the flag"
    ]
    peers = NodeConfig(
        node=1, members=members, data_dir="d", peer_listen="0.0.0.0:7009", allow_remote=True, fault_injection="s"
    )
    assert peers.validate() == [
        "fault_injection is only for tests on one machine, and 0.0.0.0:7009 is not loopback; remove the flag"
    ]
    (problem,) = NodeConfig(node=1, members=members, data_dir="d", fault_injection="s" * 108).validate()
    assert "108 bytes" in problem

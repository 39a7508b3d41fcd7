"""A server with an invalid configuration reports all problems together and exits with 2."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.processes.ports import ReservedPorts
from paramserver.server.config import NodeConfig

GOOD = {"node": 1, "members": {1: "127.0.0.1:7001", 2: "127.0.0.1:7002", 3: "127.0.0.1:7003"}, "data_dir": "data"}


def problems(**fields: object) -> list[str]:
    return NodeConfig(**{**GOOD, **fields}).validate()  # type: ignore[arg-type]


def test_valid_configuration_has_no_problems() -> None:
    assert problems() == []


@pytest.mark.parametrize(
    ("fields", "phrases"),
    [
        ({"node": 4}, ["node 4", "1, 2, 3"]),
        ({"node": 0}, ["node is 0"]),
        ({"members": {}}, ["members is missing"]),
        ({"members": {1: "127.0.0.1"}}, ["host:port"]),
        ({"members": {1: "127.0.0.1:0"}}, ["host:port"]),
        ({"members": {1: "127.0.0.1:99999"}}, ["host:port"]),
        ({"members": {1: "127.0.0.1:7001", 2: "127.0.0.1:7001"}}, ["same address"]),
        ({"members": {n: f"127.0.0.1:{7000 + n}" for n in range(1, 66)}}, ["65 nodes", "64"]),
        ({"listen": "nonsense"}, ["listen", "host:port"]),
        ({"listen": "0.0.0.0:7001"}, ["not loopback", "--allow-remote"]),
        ({"peer_listen": "127.0.0.1"}, ["peer_listen is '127.0.0.1'", "host:port"]),
        ({"peer_listen": "0.0.0.0:7101"}, ["0.0.0.0:7101 is not loopback", "--allow-remote"]),
        ({"metrics_listen": "7191"}, ["metrics_listen is '7191'", "host:port"]),
        ({"metrics_listen": "0.0.0.0:7191"}, ["0.0.0.0:7191 is not loopback", "--allow-remote"]),
        ({"dial": {"127.0.0.1:7002": "nowhere"}}, ["dial is 'nowhere'", "host:port"]),
        ({"data_dir": ""}, ["data_dir"]),
        ({"heartbeat_ms": 300}, ["heartbeat_ms (300)", "election_timeout_ms (300)"]),
        ({"heartbeat_ms": 0}, ["heartbeat_ms"]),
        ({"lease_ms": 5}, ["lease_ms is 5"]),
        ({"token_trust_ms": 5000}, ["token_trust_ms is 5000", "30000"]),
        ({"segment_bytes": 1000}, ["segment_bytes"]),
        ({"token": "x" * 1000}, ["token"]),
        ({"groups": -1}, ["groups is -1", "1 to 256"]),
        ({"groups": 257}, ["groups is 257", "1 to 256"]),
        ({"zone": "a b"}, ["zone", "letters, digits", "a b"]),
        ({"zone": "x" * 64}, ["zone", "1 to 63"]),
        ({"durability": "none"}, ["durability is 'none'", "expected 'fsync' or 'replicated'"]),
    ],
)
def test_invalid_setting_is_reported_with_explanation(fields: dict[str, object], phrases: list[str]) -> None:
    message = "\n".join(problems(**fields))
    assert all(word in message for word in phrases), message


def test_all_problems_are_reported_together() -> None:
    messages = problems(node=9, data_dir="", heartbeat_ms=900, lease_ms=1, listen="x")
    assert len(messages) == 5


def test_server_rejects_metrics_port_in_use(tmp_path: Path) -> None:
    """Another socket holds the metrics port. The server exits with 2 and names the address and the flag."""
    with ReservedPorts(1) as ports, socket.create_server(("127.0.0.1", 0)) as holder:
        taken = f"127.0.0.1:{holder.getsockname()[1]}"
        command = ["server", "--node", "1", "--members", f"1=127.0.0.1:{ports.numbers[0]}", "--metrics-listen", taken]
        result = subprocess.run(
            [sys.executable, "-m", "paramserver", *command, "--data-dir", str(tmp_path), "--segment-bytes", "4194304"],
            capture_output=True,
            text=True,
        )
    assert result.returncode == 2
    assert f"cannot bind {taken} for --metrics-listen: Address already in use" in result.stderr


def test_derived_delays_scale_with_election_timeout() -> None:
    config = NodeConfig(**{**GOOD, "heartbeat_ms": 500, "election_timeout_ms": 3000})  # type: ignore[arg-type]
    assert config.validate() == []
    raft = config.runtime_options().raft
    assert (raft.election_spread_ms, raft.place_delay_ms, raft.hint_delay_ms) == (1500, 1500, 1350)
    assert config.patience == 3
    assert problems(heartbeat_ms=5, election_timeout_ms=30) == []


@pytest.mark.parametrize("host", ["LocalHost", "localhost.", "[::1]", "127.0.0.2", "127.1"])
def test_all_spellings_of_loopback_are_accepted(host: str) -> None:
    assert problems(listen=f"{host}:7001") == []


@pytest.mark.parametrize("host", ["127.example.com", "localhost.example.com", "[::2]"])
def test_host_that_only_resembles_loopback_is_rejected(host: str) -> None:
    assert "not loopback" in problems(listen=f"{host}:7001")[0]


def test_remote_address_is_accepted_with_allow_remote() -> None:
    assert problems(listen="0.0.0.0:7001", allow_remote=True) == []


# --- Problems that are detected during startup


def serve(directory: Path, *, node: int, members: str, flags: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
    """Run a server that is expected to exit during startup."""
    command = [sys.executable, "-m", "paramserver", "server", "--node", str(node), "--members", members]
    command += ["--data-dir", str(directory), "--segment-bytes", str(1 << 20), *flags]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.fixture
def address() -> str:
    ports = ReservedPorts(1)
    ports.close()
    return f"127.0.0.1:{ports.numbers[0]}"


def write_identity(directory: Path, address: str, *, node: int = 1) -> None:
    """Write an identity file, as if the node had used this directory before."""
    from paramserver.consensus.storage.filesystem import OsFileSystem
    from paramserver.consensus.storage.identity import load_or_create
    from paramserver.server.catalogue.bootstrap import cluster_id

    load_or_create(OsFileSystem(), str(directory), cluster_id({node: address}, ""), node)


def assert_startup_fails(result: subprocess.CompletedProcess[str], *phrases: str) -> None:
    """Check that the server exited with 2 and that its last line of stderr contains all `phrases`."""
    assert result.returncode == 2, result.stderr
    assert result.stdout == ""
    last = result.stderr.strip().splitlines()[-1]
    assert all(word in last for word in phrases), result.stderr
    assert "Traceback" not in result.stderr


def test_server_rejects_port_in_use_and_leaves_no_directory(tmp_path: Path) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        taken = f"127.0.0.1:{listener.getsockname()[1]}"
        assert_startup_fails(serve(tmp_path / "data", node=1, members=f"1={taken}"), "cannot bind", taken)
    assert not (tmp_path / "data").exists()


def test_server_rejects_directory_of_another_node(tmp_path: Path, address: str) -> None:
    write_identity(tmp_path, address, node=2)
    assert_startup_fails(serve(tmp_path, node=1, members=f"1={address}"), "belongs to node 2", "its own directory")


def test_server_rejects_directory_of_another_cluster(tmp_path: Path, address: str) -> None:
    write_identity(tmp_path, address)
    result = serve(tmp_path, node=1, members=f"1={address}", flags=("--token", "another"))
    assert_startup_fails(result, "belongs to node 1 of cluster", "same members")


def test_server_rejects_directory_with_newer_format(tmp_path: Path, address: str) -> None:
    """The identity file has format 99 and a valid checksum. The server fails to start and names the format."""
    from paramserver.consensus.core.checksum import crc32c

    write_identity(tmp_path, address)
    path = tmp_path / "identity"
    content = json.loads(path.read_bytes().splitlines()[0])
    line = json.dumps({**content, "format": 99}, sort_keys=True).encode() + b"\n"
    path.write_bytes(line + f"{crc32c(line):08x}\n".encode())
    assert_startup_fails(serve(tmp_path, node=1, members=f"1={address}"), "format 99")


def test_server_rejects_directory_in_use(tmp_path: Path, address: str) -> None:
    from paramserver.consensus.storage.filesystem import DirectoryLock

    lock = DirectoryLock(str(tmp_path))
    assert_startup_fails(serve(tmp_path, node=1, members=f"1={address}"), "in use by another process")
    lock.release()


def test_server_rejects_file_as_data_directory(tmp_path: Path, address: str) -> None:
    (tmp_path / "file").write_text("not a folder")
    assert_startup_fails(serve(tmp_path / "file", node=1, members=f"1={address}"), "data directory")

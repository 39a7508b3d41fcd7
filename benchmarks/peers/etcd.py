"""Runs a three-member etcd cluster from Debian's `etcd-server` package, and implements a minimal client.

The protobuf messages are encoded by hand. A Put has its key in field 1 and its value in field 2. A Status response
identifies the responding member and the leader.
"""

from __future__ import annotations

import shutil
import subprocess
import time
from pathlib import Path

import grpc

from benchmarks.peers.environment import Unavailable
from paramserver.net.channels import open_channel
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts

PUT = "/etcdserverpb.KV/Put"
STATUS = "/etcdserverpb.Maintenance/Status"
INSTALL = "apt-get install --no-install-recommends etcd-server"
START_TIMEOUT_S = 30.0
POLL_S = 0.05
QUOTA_BYTES = 8 << 30
"""The storage quota. A run with large values would exceed etcd's default of 2 GiB."""


def program() -> str:
    """Return the path of etcd. Raises `Unavailable` if it is not installed."""
    result = shutil.which("etcd")
    if result is None:
        raise Unavailable(INSTALL)
    return result


def versions() -> dict[str, str]:
    """Return etcd's version. Raises `Unavailable` if it is not installed."""
    output = subprocess.run([program(), "--version"], capture_output=True, text=True, check=True).stdout
    return {"etcd": output.split("Version:")[1].split()[0]}


def varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def put_request(key: bytes, value: bytes) -> bytes:
    return b"".join([b"\x0a", varint(len(key)), key, b"\x12", varint(len(value)), value])


def fields_of(data: bytes) -> dict[int, int | bytes]:
    """Decode a protobuf message with varint and length-delimited fields. A repeated field keeps its last value."""
    result: dict[int, int | bytes] = {}
    at = 0

    def number() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = data[at]
            at += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    while at < len(data):
        tag = number()
        if tag & 7 == 0:
            result[tag >> 3] = number()
        elif tag & 7 == 2:
            length = number()
            result[tag >> 3] = data[at : at + length]
            at += length
        else:
            raise ValueError(f"field {tag >> 3} has wire type {tag & 7}")
    return result


class Etcd:
    """An etcd cluster on loopback, which stores its data in the given directory."""

    def __init__(self, directory: Path, members: int = 3) -> None:
        path = program()
        self._ports = ReservedPorts(2 * members)
        numbers = self._ports.numbers
        names = [f"m{at}" for at in range(members)]
        peers = {name: f"http://127.0.0.1:{numbers[2 * at]}" for at, name in enumerate(names)}
        self.addresses = {name: f"127.0.0.1:{numbers[2 * at + 1]}" for at, name in enumerate(names)}
        cluster = ",".join(f"{name}={url}" for name, url in peers.items())
        self.members = {
            name: Child(
                f"etcd {name}",
                [
                    *(path, "--name", name, "--data-dir", str(directory / name), "--logger", "zap"),
                    *("--log-level", "error", "--quota-backend-bytes", str(QUOTA_BYTES)),
                    *("--listen-peer-urls", peers[name], "--initial-advertise-peer-urls", peers[name]),
                    *("--listen-client-urls", f"http://{self.addresses[name]}"),
                    *("--advertise-client-urls", f"http://{self.addresses[name]}"),
                    *("--initial-cluster", cluster, "--initial-cluster-state", "new"),
                ],
                directory / f"{name}.log",
            )
            for name in names
        }

    def start(self) -> str:
        """Start the members, wait for an election, and return the leader's address."""
        # Unlike gRPC, etcd does not set SO_REUSEADDR, so the reserved ports must be released first.
        self._ports.close()
        for member in self.members.values():
            member.start()
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            leader = self._leader()
            if leader is not None:
                return leader
            for member in self.members.values():
                if not member.running:
                    raise SystemExit(f"{member.name} exited with {member.code}: {member.last_words()}")
            time.sleep(POLL_S)
        raise SystemExit(f"etcd elected no leader within {START_TIMEOUT_S:g} s")

    def leader(self) -> str:
        result = self._leader()
        if result is None:
            raise SystemExit("etcd has no leader")
        return result

    def _leader(self) -> str | None:
        for address in self.addresses.values():
            try:
                with open_channel(address) as channel:
                    call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(STATUS)
                    response = fields_of(call(b"", timeout=1.0))
            except grpc.RpcError:
                return None
            header = response.get(1, b"")
            leader = response.get(4, 0)
            if isinstance(header, bytes) and leader and fields_of(header).get(2) == leader:
                return address
        return None

    def stop(self) -> None:
        for member in self.members.values():
            member.kill()

"""Runs a three-member etcd cluster from Debian's `etcd-server` package, and implements a minimal client.

The protobuf messages are encoded by hand. A Put has its key in field 1 and its value in field 2. A Status response
identifies the responding member and the leader.
"""

from __future__ import annotations

import shutil
import subprocess
import sys

import grpc

from benchmarks.peers.environment import Unavailable
from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes, SystemFailed
from paramserver.net.channels import open_channel
from paramserver.processes.child import Child

PUT = "/etcdserverpb.KV/Put"
STATUS = "/etcdserverpb.Maintenance/Status"
INSTALL = "apt-get install --no-install-recommends etcd-server"
MEMBERS = 3
QUOTA_BYTES = 8 << 30
"""The storage quota. A run with large values would exceed etcd's default of 2 GiB."""


def program() -> str:
    """Return the path of etcd. Raises `Unavailable` if it is not installed."""
    result = shutil.which("etcd")
    if result is None:
        raise Unavailable(INSTALL)
    return result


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


class Etcd(Launcher):
    """`address` lists the members' client addresses, separated by commas."""

    def __init__(self, owner: Processes, clients: int) -> None:
        super().__init__(owner, clients)
        addresses = [f"127.0.0.1:{port}" for port in owner.ports(2 * MEMBERS)]
        self._addresses = addresses[:MEMBERS]
        peers = {f"m{at}": f"http://{address}" for at, address in enumerate(addresses[MEMBERS:])}
        cluster = ",".join(f"{name}={url}" for name, url in peers.items())
        for name, address in zip(peers, self._addresses, strict=True):
            command = [
                *(program(), "--name", name, "--data-dir", owner.folder / name, "--logger", "zap"),
                *("--log-level", "error", "--quota-backend-bytes", QUOTA_BYTES),
                *("--listen-peer-urls", peers[name], "--initial-advertise-peer-urls", peers[name]),
                *("--listen-client-urls", f"http://{address}", "--advertise-client-urls", f"http://{address}"),
                *("--initial-cluster", cluster, "--initial-cluster-state", "new"),
            ]
            self.servers.append(owner.child(f"etcd {name}", command))
        owner.wait(lambda: self._leader() is not None, "etcd leader")
        self.address = ",".join(self._addresses)

    @classmethod
    def versions(cls) -> dict[str, str]:
        output = subprocess.run([program(), "--version"], capture_output=True, text=True, check=True).stdout
        return {"etcd": output.split("Version:")[1].split()[0]}

    @classmethod
    def python(cls) -> list[str]:
        """The client needs only gRPC."""
        return [sys.executable]

    def leader(self) -> Child:
        return self.servers[self._addresses.index(self.leader_address())]

    def leader_address(self) -> str:
        """Return the leader's client address. Raises `SystemFailed` if there is no leader."""
        result = self._leader()
        if result is None:
            raise SystemFailed("etcd has no leader")
        return result

    def _leader(self) -> str | None:
        for address in self._addresses:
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

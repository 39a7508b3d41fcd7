"""Simulated hosts in network namespaces: partitions, packet loss and running commands."""

import os
import socket
import subprocess
import sys

import pytest

from paramserver.lab import hosts as module
from paramserver.lab.hosts import Hosts, HostsUnavailable, unavailable

privileged = pytest.mark.skipif(unavailable() is not None, reason=str(unavailable()))
PORT = 7000


def bound(hosts, host):
    """Return a UDP socket that is bound on the given host."""
    with hosts.entered(host):
        udp_socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    udp_socket.bind(("", PORT))
    udp_socket.settimeout(30)
    return udp_socket


@privileged
def test_a_cut_drops_one_direction_until_it_is_healed():
    """The link from host 0 to host 1 is cut. Packets in that direction are lost, but the reverse direction works."""
    with Hosts(2, mbit=100) as hosts, bound(hosts, 0) as first, bound(hosts, 1) as second:
        hosts.cut(0, 1)
        first.sendto(b"lost", (hosts.address(1), PORT))
        second.sendto(b"back", (hosts.address(0), PORT))
        assert first.recv(9) == b"back"
        hosts.heal()
        first.sendto(b"healed", (hosts.address(1), PORT))
        assert second.recv(9) == b"healed"
        assert min(hosts.traffic(0)) > 0


@privileged
def test_a_lossy_link_drops_some_packets():
    """With 50% loss, more than 10 and fewer than 90 of 100 packets arrive."""
    with Hosts(2) as hosts, bound(hosts, 0) as first, bound(hosts, 1) as second:
        first.sendto(b"", (hosts.address(1), PORT))
        second.recv(9)
        hosts.lose(1, 0.5)
        for _ in range(100):
            first.sendto(b"x", (hosts.address(1), PORT))
        hosts.heal()
        first.sendto(b"end", (hosts.address(1), PORT))
        assert 10 < len(list(iter(lambda: second.recv(9), b"end"))) < 90


@privileged
def test_command_runs_in_its_hosts_namespace():
    """Only a command on host 1 can bind host 1's address. The test's own namespace does not change."""
    home = os.readlink("/proc/thread-self/ns/net")
    with Hosts(2, congestion="reno") as hosts:
        code = f"import socket; socket.socket().bind(({hosts.address(1)!r}, 0))"
        codes = [subprocess.run(hosts.command(host, [sys.executable, "-c", code])).returncode for host in (0, 1)]
    assert codes == [1, 0]
    assert os.readlink("/proc/thread-self/ns/net") == home


def test_missing_privileges_are_explained(monkeypatch):
    """Setting up a host fails with a permission error. HostsUnavailable gives the cause and recommends running as
    root.
    """

    def denied(*_):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(module, "_path", str)
    monkeypatch.setattr(module.os, "unshare", denied)
    with pytest.raises(HostsUnavailable, match=r"Operation not permitted.*run as root"):
        Hosts(1)

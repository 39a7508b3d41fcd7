"""Emulates several hosts on one Linux machine, as network namespaces connected to a virtual switch.

    with Hosts(3, mbit=100) as hosts:
        server = Child("server", hosts.command(0, [sys.executable, "-m", "paramserver", "server", ...]), log)
        hosts.cut(0, 1)

The links can be rate-limited, cut or made lossy. The machine's own network is never changed. The namespaces are
anonymous, so the kernel removes them when this process and its children exit, even after a crash.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Self

from paramserver.processes.errors import ProcessError

HOSTS_MAX = 250
INTERFACE = "eth0"
SUBNET = "10.213.0"
SWITCH_ADDRESS = f"{SUBNET}.254"
BURST_BYTES = 128 << 10
"""The burst size of a rate-limited link. It holds two of the largest packets that TCP passes to a device."""
QUEUE_MS = 50
"""A rate-limited link drops a packet that would have to wait in its queue for longer than this."""
_PACKAGES = {"ip": "iproute2", "tc": "iproute2", "nft": "nftables", "nsenter": "util-linux"}


class HostsUnavailable(ProcessError):
    """This machine or this user cannot create hosts."""


def unavailable() -> HostsUnavailable | None:
    """Return an error that explains why `Hosts` cannot be created here, or None if they can."""
    try:
        for tool in _PACKAGES:
            _path(tool)
        os.close(_new_namespace())
    except HostsUnavailable as error:
        return error
    return None


class Hosts:
    """Hosts 0 to `count - 1`, each with one full-duplex link to the switch. The links add no delay.

    Args:
        count: The number of hosts.
        mbit: The rate of each link in each direction, in Mbit/s. None: unlimited.
        congestion: The hosts' TCP congestion control, such as "cubic". None: the machine's default.

    Raises:
        HostsUnavailable: A privilege, a tool or a kernel feature is missing.
    """

    def __init__(self, count: int, *, mbit: float | None = None, congestion: str | None = None) -> None:
        if not 1 <= count <= HOSTS_MAX:
            raise ValueError(f"count is {count}; expected 1 to {HOSTS_MAX}")
        if (problem := unavailable()) is not None:
            raise problem
        self.count = count
        self._namespaces: list[int] = []
        """The file descriptors of the hosts' namespaces, followed by the descriptor of the switch's namespace."""
        self._limited: set[int] = set()
        self._cuts: set[tuple[int, int]] = set()
        self._losses: dict[int, float] = {}
        try:
            for _ in range(count + 1):
                self._namespaces.append(_new_namespace())
            self._connect(congestion)
            for host in range(count):
                self.limit(host, mbit)
        except BaseException:
            self.close()
            raise

    def _connect(self, congestion: str | None) -> None:
        lines = ["link set lo up", "link add switch up type bridge", f"addr add {SWITCH_ADDRESS}/24 dev switch"]
        for host in range(self.count):
            lines.append(f"link add port{host} type veth peer name {INTERFACE} netns {self._file(host)}")
            lines.append(f"link set port{host} master switch up")
        self._run(None, "ip", "-batch", "-", lines=lines)
        for host in range(self.count):
            lines = ["link set lo up", f"addr add {self.address(host)}/24 dev {INTERFACE}", f"link set {INTERFACE} up"]
            if congestion is not None:
                lines.append(f"route replace {SUBNET}.0/24 dev {INTERFACE} congctl {congestion}")
            self._run(host, "ip", "-batch", "-", lines=lines)

    # --- using the hosts

    def address(self, host: int) -> str:
        """Return the host's IP address. It is not loopback, so a server needs TLS or `--allow-remote`."""
        return f"{SUBNET}.{host + 1}"

    def command(self, host: int | None, command: Sequence[str]) -> list[str]:
        """Wrap `command` so that it runs on the host, without an intermediate process.

        A `host` of None selects the switch, which can always reach every host.
        """
        return [_path("nsenter"), f"--net={self._file(host)}", "--", *command]

    @contextmanager
    def entered(self, host: int | None = None) -> Iterator[None]:
        """Move the calling thread to the host, or with None to the switch, for the duration of the context.

        Sockets, threads and processes that are created in the context remain in that network namespace afterwards. gRPC
        connects on its own threads, so enter the context before this process first uses gRPC.
        """
        home = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        try:
            os.setns(self._namespace(host), os.CLONE_NEWNET)
            try:
                yield
            finally:
                os.setns(home, os.CLONE_NEWNET)
        finally:
            os.close(home)

    def traffic(self, host: int) -> tuple[int, int]:
        """Return the numbers of bytes that the host has sent and received so far."""
        with self.entered(host), open("/proc/thread-self/net/dev") as file:
            counts = next(line for line in file if f"{INTERFACE}:" in line).partition(":")[2].split()
        return int(counts[8]), int(counts[0])

    # --- impairing the links

    def limit(self, host: int, mbit: float | None) -> None:
        """Set the rate of the host's link in each direction. None: unlimited."""
        shape = f"tbf rate {mbit}mbit burst {BURST_BYTES} latency {QUEUE_MS}ms"
        for where, device in ((host, INTERFACE), (None, f"port{host}")):
            if mbit is not None:
                self._run(where, "tc", "qdisc", "replace", "dev", device, "root", *shape.split())
            elif host in self._limited:
                self._run(where, "tc", "qdisc", "del", "dev", device, "root")
        (self._limited.discard if mbit is None else self._limited.add)(host)

    def cut(self, source: int, target: int) -> None:
        """Silently drop every packet from `source` to `target`. The other direction stays open."""
        self._cuts.add((source, target))
        self._filter(target)

    def isolate(self, host: int) -> None:
        """Cut both directions between the host and every other host."""
        others = set(range(self.count)) - {host}
        self._cuts |= {(host, other) for other in others} | {(other, host) for other in others}
        for target in range(self.count):
            self._filter(target)

    def lose(self, host: int, share: float) -> None:
        """Drop this share of the packets that reach the host, at random."""
        if not 0 <= share < 1:
            raise ValueError(f"share is {share}; expected at least 0 and less than 1")
        if not self._losses:
            # Send each TCP segment as a separate packet. Otherwise, up to 44 segments cross the switch as one packet,
            # and would be lost together.
            for sender in range(self.count):
                self._run(sender, "ip", "link", "set", INTERFACE, "gso_max_segs", "1")
        self._losses[host] = share
        self._filter(host)

    def heal(self) -> None:
        """End all cuts and losses. Rates stay as they are."""
        affected = {target for _, target in self._cuts} | set(self._losses)
        self._cuts.clear()
        self._losses = dict.fromkeys(self._losses, 0.0)
        for host in affected:
            self._filter(host)

    def _filter(self, host: int) -> None:
        """Replace the host's filter rules atomically.

        Packets are dropped at the receiving host, so that the sender gets no error.
        """
        rules = [f"ip saddr {self.address(source)} drop" for source, target in sorted(self._cuts) if target == host]
        if millionths := round(self._losses.get(host, 0) * 1e6):
            rules.append(f"iifname {INTERFACE} numgen random mod 1000000 < {millionths} drop")
        table = ["table ip faults {", "chain input {", "type filter hook input priority 0;", *rules, "}", "}"]
        self._run(host, "nft", "-f", "-", lines=["flush ruleset", *table])

    # --- plumbing

    def _namespace(self, host: int | None) -> int:
        if host is not None and not 0 <= host < self.count:
            raise ValueError(f"host is {host}; expected 0 to {self.count - 1}")
        return self._namespaces[self.count if host is None else host]

    def _file(self, host: int | None) -> str:
        return f"/proc/{os.getpid()}/fd/{self._namespace(host)}"

    def _run(self, host: int | None, tool: str, *words: str, lines: Sequence[str] = ()) -> None:
        text = "".join(f"{line}\n" for line in lines)
        command = self.command(host, [_path(tool), *words])
        done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
        if done.returncode:
            raise HostsUnavailable(
                f"`{tool} {' '.join(words)}` failed: {' '.join(done.stderr.split())}",
                "the kernel needs veth, bridge, tbf, nftables and the chosen congestion control",
            )

    def close(self) -> None:
        """Release the namespaces. Each disappears when the last process in it has ended."""
        while self._namespaces:
            os.close(self._namespaces.pop())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _path(tool: str) -> str:
    found = shutil.which(tool) or shutil.which(tool, path="/usr/sbin:/sbin")
    if found is None:
        raise HostsUnavailable(f"`{tool}` is not installed", f"install {_PACKAGES[tool]}")
    return found


def _new_namespace() -> int:
    """Create a network namespace, and return a file descriptor that keeps it alive."""

    def create() -> int:
        os.unshare(os.CLONE_NEWNET)
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY)

    if sys.platform != "linux":
        raise HostsUnavailable("network namespaces exist only on Linux", "use a Linux machine or virtual machine")
    try:
        # `unshare` moves the calling thread into the new namespace, so call it on a temporary thread.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(create).result()
    except OSError as error:
        raise HostsUnavailable(
            f"cannot create a network namespace: {error.strerror}",
            "run as root, or in a container with CAP_SYS_ADMIN and CAP_NET_ADMIN",
        ) from None

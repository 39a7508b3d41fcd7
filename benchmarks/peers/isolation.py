"""Runs a command in a network namespace with only loopback, so that it cannot contact an outside address.

    python -m benchmarks.peers.isolation COMMAND...

The command keeps the process ID. It cannot reach servers outside the namespace, even on this machine's loopback.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys

from benchmarks.peers.environment import Unavailable

SIOCGIFFLAGS, IFF_UP = 0x8913, 1


def prefix() -> list[str]:
    """Return the words that isolate the command after them. Raises `Unavailable` if this machine cannot do so."""
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])
    unshare, ip = shutil.which("unshare", path=path), shutil.which("ip", path=path)
    reason = "unshare or ip is not installed"
    if unshare and ip:
        as_root = ["--map-root-user"] if os.geteuid() else []
        words = [unshare, *as_root, "--net", "/bin/sh", "-c", '"$0" link set lo up && exec "$@"', ip]
        probe = subprocess.run([*words, "/bin/sh", "-c", ":"], capture_output=True, text=True, check=False)
        if probe.returncode == 0:
            return words
        reason = probe.stderr.strip()
    raise Unavailable(
        f"cannot create a network namespace ({reason}); install util-linux and iproute2, and allow user namespaces"
    )


def active_interfaces() -> list[str]:
    """Return the interfaces that are up. Some kernels add inactive tunnels to every new namespace."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as handle:

        def is_up(name: str) -> bool:
            response = fcntl.ioctl(handle, SIOCGIFFLAGS, struct.pack("16s24x", name.encode()))
            return bool(struct.unpack_from("16xH", response)[0] & IFF_UP)

        return [name for _, name in socket.if_nameindex() if is_up(name)]


def require(program: str) -> None:
    """Raise `Unavailable` unless loopback is this process's only network."""
    if others := [name for name in active_interfaces() if name != "lo"]:
        raise Unavailable(
            f"{program} was not started, because it would contact outside addresses through {', '.join(others)}; "
            "prefix the command with: python -m benchmarks.peers.isolation"
        )


def main(command: list[str]) -> None:
    if not command:
        sys.exit(__doc__)
    try:
        words = [*prefix(), *command]
    except Unavailable as error:
        sys.exit(f"{command[0]} was not started: {error}")
    os.execv(words[0], words)


if __name__ == "__main__":
    main(sys.argv[1:])

"""Runs dnsmasq on the switch of `Hosts`, with one name for all servers, as a cloud's service discovery does."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterable, Sequence
from pathlib import Path

from paramserver.common.atomic_files import write_atomically
from paramserver.lab.hosts import SWITCH_ADDRESS, Hosts, HostsUnavailable
from paramserver.processes.child import Child

NAME = "ps.fleet.test"
START_TIMEOUT_S = 30.0
USE_RESOLVER = 'for file in resolv.conf nsswitch.conf; do mount --bind "$0/$file" "/etc/$file" || exit; done; exec "$@"'


def program() -> str | None:
    return shutil.which("dnsmasq") or shutil.which("dnsmasq", path="/usr/sbin:/sbin")


class NameServer:
    """It listens only inside the namespaces, and forwards no query. Raises `ProcessError` if it cannot start."""

    def __init__(self, hosts: Hosts, directory: Path) -> None:
        if (dnsmasq := program()) is None:
            raise HostsUnavailable("`dnsmasq` is not installed", "install dnsmasq-base")
        self._hosts, self._directory, self._records = hosts, directory, directory / "records"
        self._records.touch()
        (directory / "resolv.conf").write_text(f"nameserver {SWITCH_ADDRESS}\n")
        (directory / "nsswitch.conf").write_text("hosts: files dns\n")
        command = [dnsmasq, "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/test/"]
        command += ["--bind-interfaces", f"--listen-address={SWITCH_ADDRESS}", f"--addn-hosts={self._records}"]
        self._server = Child("dnsmasq", hosts.command(None, command), directory / "dnsmasq.log")
        self._server.start()
        self._server.await_line("dnsmasq: started", START_TIMEOUT_S)

    def publish(self, addresses: Iterable[str]) -> None:
        """Make `NAME` resolve to exactly these IP addresses."""
        write_atomically(self._records, "".join(f"{address} {NAME}\n" for address in addresses).encode())
        os.kill(self._server.pid, signal.SIGHUP)

    def command(self, host: int | None, command: Sequence[str]) -> list[str]:
        """Like `Hosts.command`, but the process resolves names here. Only its own mount namespace changes."""
        return self._hosts.command(
            host, ["unshare", "--mount", "sh", "-c", USE_RESOLVER, str(self._directory), *command]
        )

    def close(self) -> None:
        self._server.kill()

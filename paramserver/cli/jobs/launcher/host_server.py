"""Runs this machine's server and creates its certificates for `paramserver launch --hosts ... --local-servers DIR`.

The name of every per-machine file contains the machine's node number, so DIR may be on a shared file system.
"""

from __future__ import annotations

import fcntl
import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path

from paramserver.cli import codes
from paramserver.cli.codes import CommandError, UsageProblems
from paramserver.cli.jobs.launcher.addresses import host_of
from paramserver.cli.jobs.launcher.children import Servers, server_process
from paramserver.cli.jobs.launcher.job import Job
from paramserver.cli.jobs.launcher.machines import MachineRole
from paramserver.cli.jobs.launcher.servers import STATE_FILE
from paramserver.server.catalogue.bootstrap import GROWTH_SERVERS

REPLICAS = 3


class HostServer:
    """Manages the server on this machine. A machine that is not listed in --hosts runs no server.

    The constructor locks this machine's files in `directory` until `stack` closes. It also sets the environment
    variables that point workers to the client certificate.

    Raises:
        UsageProblems: Another launcher is using these files, or the directory holds a single-machine cluster.
    """

    def __init__(
        self,
        directory: Path,
        place: MachineRole,
        stack: ExitStack,
        say: Callable[[str], None],
        words: Sequence[str] = (),
    ) -> None:
        self.endpoints = ",".join(place.hosts)
        self._place, self._say, self._directory = place, say, directory.absolute()
        self._node = node = place.node_rank + 1
        self._lock(stack)
        address = place.hosts[place.node_rank] if node <= len(place.hosts) else None
        words = list(words)
        if place.secret is None:
            words.append("--allow-remote")
        else:
            from paramserver.admin.certificates import from_secret
            from paramserver.net import tls

            files = self._directory / f"certs-{node}"
            from_secret(files, place.secret, address and address.rpartition(":")[0].strip("[]"))
            for variable, name in zip(tls.ENVIRONMENT, ("ca.crt", "client.crt", "client.key"), strict=True):
                os.environ[variable] = str(files / name)
            os.environ.pop(tls.SERVER_NAME, None)  # Each of these servers has a certificate for its own host.
            words += ["--require-tls", "--tls-cert", str(files / "node.crt"), "--tls-key", str(files / "node.key")]
        settings = {"GROW_TO": os.environ.get("PARAMSERVER_GROW_TO", str(GROWTH_SERVERS))}
        self._server = server_process(node, place.hosts, self._directory / str(node), words, settings)
        self._children = Servers([self._server] if address else [], say)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the server, and stop it when the context exits.

        The server becomes ready once the other machines' servers are up.
        """
        try:
            for server in self._children.running:
                address = self._place.hosts[self._place.node_rank]
                self._await_name(host_of(address))
                server.start()
                self._say(f"{server.name} at {address}, process {server.pid}, log {server.log}")
            if len(self._place.hosts) < REPLICAS:
                self._say(f"warning: with fewer than {REPLICAS} --hosts, the job does not survive the loss of a server")
            yield
        finally:
            self._children.stop()

    def _await_name(self, host: str) -> None:
        """Wait until this machine's name resolves. Kubernetes publishes the name of a new pod with a delay."""
        timeout_s, say_once = self._place.join_timeout_s, cache(self._say)
        end_s = time.monotonic() + timeout_s
        while True:
            try:
                socket.getaddrinfo(host, None)
                return
            except socket.gaierror as error:
                cause = f"the name {host!r} of node rank {self._place.node_rank} does not resolve ({error.strerror})"
            if time.monotonic() >= end_s:
                hint = "check --hosts and DNS; a pod needs a headless Service and a subdomain"
                raise CommandError(f"after --join-timeout {timeout_s:g} s, {cause}", hint, code=codes.USAGE)
            say_once(f"waiting, because {cause}")
            time.sleep(0.5)

    def pids(self) -> set[int]:
        return self._children.pids()

    def check(self) -> None:
        """Restart the server if it has exited. Raise `CommandError` if it cannot start.

        The launcher calls this before and after the workers run.
        """
        if self._server.code in (codes.USAGE, codes.STORAGE) and "ready node=" not in self._server.output():
            place, lines = self._place, self._server.last_words().splitlines()
            cause = next((line for line in reversed(lines) if not line.startswith("hint: ")), "")
            raise CommandError(
                f"the server of node rank {place.node_rank} cannot start on {socket.gethostname()}: {cause}",
                f"only {place.hosts[place.node_rank]} may have this node rank, and all machines need the same --hosts; "
                f"see {self._server.log}",
                code=self._server.code,
            )
        self._children.restart_exited(stopping=False)

    def supervise(self, job: Job) -> None:
        """Restart the server if it has exited.

        The job continues even if this server stays down, because the other servers may still form a majority.
        """
        self._children.restart_exited(stopping=job.code is not None)

    def _lock(self, stack: ExitStack) -> None:
        called = f"--local-servers '{self._directory}' on {socket.gethostname()}"
        if (self._directory / STATE_FILE).exists():
            cause = f"{called}: it holds a cluster that was started without --hosts"
            raise UsageProblems([cause], "choose a new directory, and move the model with model save and model load")
        file = stack.enter_context((self._directory / f"launcher-{self._node}.lock").open("a+"))
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.seek(0)
            cause = f"{called}: node rank {self._place.node_rank} is in use by the launcher on {file.read(200)}"
            raise UsageProblems([cause], "give each machine its own --node-rank; nothing was started") from None
        file.truncate(0)
        print(f"{socket.gethostname()} (process {os.getpid()})", end="", file=file, flush=True)

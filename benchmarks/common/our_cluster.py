"""Starts a cluster of paramserver from any source tree, for benchmarks in which systems take turns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common import secured
from benchmarks.common.results import ROOT
from benchmarks.peers.environment import Unavailable
from benchmarks.peers.processes import Processes
from paramserver.admin import status
from paramserver.lab.cluster import Cluster, ServerOptions

LEASE_MS = 600_000
"""A system is paused while the others run, and its workers must keep their ranks meanwhile."""


@dataclass(frozen=True)
class Settings:
    """The settings of paramserver. `servers_tree` and `clients_tree` are the source trees that they run."""

    servers: int = 3
    tls: bool = False
    election_timeout_ms: int = 2000
    servers_tree: Path = ROOT
    clients_tree: Path = ROOT
    link_mbit: float = 0
    """The rate of each direction between two servers, or 0 for no limit."""


def python_with_torch() -> str:
    """The environment of the peers has PyTorch too, but need not have paramserver's dependencies."""
    if not (python := ROOT / ".venv-torch/bin/python").exists():
        raise Unavailable("the workloads with PyTorch need .venv-torch, which `make lint-torch` installs")
    return str(python)


class OurCluster:
    """Servers with one data group each, as processes of `owner`. Clients run with `client_environment`."""

    def __init__(self, owner: Processes, settings: Settings) -> None:
        self._owner, self._settings = owner, settings
        if settings.tls:
            secured.create(owner.folder / "certs")
        self.client_environment = self._environment(settings.clients_tree, secured.CLIENT)
        # All clients share one host, so the limit per identity must not apply.
        flags = f"--groups {settings.servers} --lease-ms {LEASE_MS} --identity-percent 100"
        flags += f" --election-timeout-ms {settings.election_timeout_ms}"
        options = ServerOptions(
            flags=tuple(flags.split()), environment=self._environment(settings.servers_tree, secured.HOST)
        )
        self._cluster = Cluster(
            settings.servers, folder=owner.folder / "cluster", options=options, links=bool(settings.link_mbit)
        )

    @property
    def pids(self) -> list[int]:
        return [server.pid for server in self._cluster.servers.values()]

    def start(self) -> None:
        cluster, settings = self._cluster, self._settings
        cluster.start()
        for node in cluster.servers if settings.link_mbit else ():
            cluster.links.from_(node).rate_limit(settings.link_mbit * 1e6 / 8)

    def await_leaders(self) -> str:
        """Wait until each server leads a data group, and return the servers' addresses."""
        servers = self._settings.servers
        self._owner.wait(lambda: len(self._leading_nodes()) == servers, "data group's leader on every server")
        return self._cluster.endpoints

    def terms(self) -> int:
        """Return a number that grows with each election."""
        terms = sorted((one.group, one.term) for node in status.reached(self._statuses()) for one in node.groups)
        return sum(dict(terms).values())

    def close(self) -> None:
        self._cluster.close()

    def _environment(self, tree: Path, certificate: str) -> dict[str, str]:
        """Return the environment of a process that imports `paramserver` from `tree`, and the benchmark from here."""
        (path := self._owner.folder / f"path-{certificate}").mkdir()
        (path / "paramserver").symlink_to(tree / "paramserver")
        imports = {"PYTHONPATH": f"{path}:{ROOT}", "PYTHONSAFEPATH": "1"}
        return self._owner.tree.environment | imports | self._certificate(certificate)

    def _certificate(self, name: str) -> dict[str, str]:
        return secured.environment(self._owner.folder / "certs", name) if self._settings.tls else {}

    def _statuses(self) -> Sequence[status.Answer]:
        with secured.using_certificate(self._certificate(secured.CLIENT)):
            return self._cluster.statuses(timeout_s=30)

    def _leading_nodes(self) -> set[int]:
        return {node for group, node in status.leaders(self._statuses()).items() if group}

"""Starts a local Ray cluster.

`ray.init` queries the clouds' metadata addresses even with usage statistics off, so Ray runs only in a network
namespace with only loopback.
"""

from __future__ import annotations

from benchmarks.peers import isolation
from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes

ENVIRONMENT = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_DEDUP_LOGS": "0"}
"""Environment variables for the driver process. Ray reads them on import."""


class Ray(Launcher):
    """Ray starts inside the only client process, which calls `start`. `address` is a directory for Ray's sockets."""

    library = "ray"

    def __init__(self, owner: Processes, clients: int) -> None:
        super().__init__(owner, clients)
        owner.tree.environment |= {**ENVIRONMENT, "HOME": str(owner.folder)}
        self.address = str(owner.socket_folder())

    @classmethod
    def versions(cls) -> dict[str, str]:
        cls.python()  # Without namespaces, Ray is unavailable.
        return super().versions()

    @classmethod
    def python(cls) -> list[str]:
        """Return the command of an isolated Python with Ray. Raises `Unavailable` without Ray or without namespaces."""
        interpreter = super().python()
        return [*isolation.prefix(), *interpreter]


def start(cpus: int, store_mb: int, directory: str) -> None:
    """Start Ray. The driver calls this, because only its environment has Ray installed."""
    isolation.require("Ray")
    import ray

    ray.init(
        address="local",
        num_cpus=cpus,
        include_dashboard=False,
        log_to_driver=False,
        object_store_memory=store_mb << 20,
        _temp_dir=directory,
        _node_ip_address="127.0.0.1",
    )

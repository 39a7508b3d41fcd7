"""Starts a local Ray cluster."""

from __future__ import annotations

ENVIRONMENT = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_DEDUP_LOGS": "0"}
"""For the driver's process: Ray reads it on import."""


def start(cpus: int, store_mb: int, folder: str) -> None:
    """Called by the driver, in the environment that has Ray."""
    import ray

    ray.init(
        address="local",
        num_cpus=cpus,
        include_dashboard=False,
        log_to_driver=False,
        object_store_memory=store_mb << 20,
        _temp_dir=folder,
        _node_ip_address="127.0.0.1",
    )

"""Chooses the number of data groups for `--grow-to`, without changing the id of an existing cluster.

With `--grow-to N`, a new cluster gets enough data groups for N servers. The cluster's id depends on the number of
groups, so an existing cluster must keep its number.

If the data directory is already in use, the server reads the number from there. If the directory is empty, the server
assumes that the cluster is new. A member may then report that the cluster already exists with the default number of
groups. In that case, the server restarts with the default.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import shutil
import sys
from dataclasses import replace
from pathlib import Path

from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.identity import read_identity
from paramserver.server.catalogue.bootstrap import cluster_id, groups_for
from paramserver.server.config import NodeConfig

log = logging.getLogger("paramserver")


def met_existing_cluster(config: NodeConfig, refusal: str) -> bool:
    """Return whether a member rejected this node because its cluster has the default number of groups."""
    return bool(config.grow_to) and f"expected {cluster_id(config.members, config.token).hex()}" in refusal


class Growth:
    """Applies `--grow-to` to one start of the server. Create it before the data directory is opened."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._directory = Path(config.data_dir)
        self._before: set[Path] | None = None
        """The files that the data directory contained before this start. A restart deletes all other files. This is
        None unless `--grow-to` chose the number of groups for a new data directory.
        """

    def chosen(self) -> NodeConfig:
        """Return the configuration with its number of groups filled in. Raises `StorageError`."""
        config = self._config
        if config.groups or not config.grow_to or config.join_cluster:
            return config
        if os.path.exists(self._directory / "identity"):
            stored = re.search(r"groups (\d+)", read_identity(OsFileSystem(), config.data_dir).get("terms", ""))
            return replace(config, groups=int(stored[1]) if stored else 0)
        self._before = set()
        # An error can be ignored here, because the server reports it later, when it opens the directory.
        with contextlib.suppress(OSError):
            self._before = set(self._directory.iterdir())
        return replace(config, groups=groups_for(len(config.members), config.grow_to))

    def restart_if_cluster_exists(self, refusal: str) -> None:
        """Re-execute the server with the default number of groups, if `refusal` shows that such a cluster exists."""
        config = self._config
        if self._before is None or not met_existing_cluster(config, refusal):
            return
        if read_identity(OsFileSystem(), config.data_dir)["activated"]:
            return
        log.warning("the cluster already exists with %d groups, so --grow-to does not apply", len(config.members))
        for made in set(self._directory.iterdir()) - self._before:
            shutil.rmtree(made) if made.is_dir() else made.unlink()
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PARAMSERVER_GROUPS": str(len(config.members))})

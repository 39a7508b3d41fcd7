"""Raft: only a replica whose log is up to date can win an election. The rest is in `core/replica`."""

from paramserver.consensus.core.raft.core import RaftCore
from paramserver.consensus.core.replica.config import RaftConfig

__all__ = ["RaftConfig", "RaftCore"]

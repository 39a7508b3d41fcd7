"""The Raft protocol."""

from paramserver.consensus.core.replica.config import RaftConfig
from paramserver.consensus.core.replica.core import RaftCore

__all__ = ["RaftConfig", "RaftCore"]

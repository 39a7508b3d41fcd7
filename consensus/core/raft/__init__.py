"""The Raft election, which only a replica with an up-to-date log can win. `core/replica` holds the rest of Raft."""

from paramserver.consensus.core.raft.core import RaftCore
from paramserver.consensus.core.replica.config import RaftConfig

__all__ = ["RaftConfig", "RaftCore"]

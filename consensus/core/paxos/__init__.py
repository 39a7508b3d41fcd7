"""Multi-Paxos over log prefixes: any voter can become the leader, and recovers the log from a quorum.

This package is phase 1. Phase 2 (accept) is `replica/replication.py` at the proposer and `replica/follower.py` at the
acceptors. The learner is `replica/commit.py`. See docs/internals/paxos.md.
"""

from paramserver.consensus.core.paxos.core import PaxosCore

__all__ = ["PaxosCore"]

"""The consensus protocols, by the name that `--protocol` takes."""

from __future__ import annotations

from paramserver.consensus.core.paxos import PaxosCore
from paramserver.consensus.core.raft import RaftCore

RAFT = "raft"
PAXOS = "paxos"
CORES: dict[str, type[RaftCore | PaxosCore]] = {RAFT: RaftCore, PAXOS: PaxosCore}

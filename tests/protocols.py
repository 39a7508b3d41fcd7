"""Sets the default consensus protocol for the cores, runtimes, simulations and servers that a test starts."""

import pytest

from paramserver.consensus.core.paxos import ballot
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.server.config import NodeConfig


def use(protocol: str, patch: pytest.MonkeyPatch) -> None:
    patch.setenv("PARAMSERVER_PROTOCOL", protocol)
    for options in (RuntimeOptions, NodeConfig):
        patch.setitem(options.__init__.__kwdefaults__, "protocol", protocol)


def count_ballots_like_terms(patch: pytest.MonkeyPatch) -> None:
    """Number ballots 1, 2, 3 like Raft terms. Proposers then share ballots, which Paxos must also tolerate."""
    patch.setattr(ballot, "BALLOTS_PER_ROUND", 1)


raft_only = pytest.mark.parametrize("protocol", ["raft"], indirect=True)
"""Marks a test of Raft's vote messages in a file that otherwise runs on both protocols."""

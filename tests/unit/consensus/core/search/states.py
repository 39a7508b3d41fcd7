"""Copy the state of a machine, and decide whether two states are the same.

`pickle` makes the copy. Its bytes cannot identify a state, because they also depend on which objects are shared.
`FIELDS` therefore names each field that can influence a later step. A test fails if a class gains a field that is
listed neither there nor in `OTHER_FIELDS`.
"""

from __future__ import annotations

import pickle
from collections import Counter, deque
from collections.abc import Hashable
from operator import attrgetter

from paramserver.consensus.core.interface import Role
from paramserver.consensus.core.paxos.acceptor import Acceptor
from paramserver.consensus.core.paxos.core import PaxosCore
from paramserver.consensus.core.paxos.proposer import Proposer
from paramserver.consensus.core.paxos.recovery import LogRecovery
from paramserver.consensus.core.raft.core import RaftCore, RaftElection
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.follower import Follower
from paramserver.consensus.core.replica.log import Log
from paramserver.consensus.core.replica.membership import Membership
from paramserver.consensus.core.replica.progress import Progress
from paramserver.consensus.core.replica.quiescence import Quiescence
from paramserver.consensus.core.replica.reads import Reads, _Read, _Round
from paramserver.consensus.core.replica.reconfiguration import Reconfiguration
from paramserver.consensus.core.replica.rejoin import Rejoin
from paramserver.consensus.core.replica.replication import Replication
from paramserver.consensus.core.replica.state import ReplicaState
from paramserver.consensus.core.replica.transfer import Transfer
from tests.unit.consensus.core.harness import Disk, Host
from tests.unit.consensus.core.search.machine import Machine

_CORE = """_state _commit _durability _follower _rejoin _replication _election _transfer _reads _quiescence
    _reconfiguration _incarnations"""
_ELECTION = """_closed _deadline_ms _elapsed_ms _lost _lost_term _refused _silence_ms _spread_ms _transferred
    _votes_received"""

FIELDS = {
    Machine: "host slow_disk snapshots_fail",
    Host: "core disk writing applied_configuration",
    Disk: "hard_state entries snapshot incarnation forgetful lost lost_snapshot",
    RaftCore: _CORE,
    PaxosCore: f"{_CORE} _acceptor",
    ReplicaState: """me incarnation term vote role leader log membership forgetful removed disk_stalled distrusted
        storage_stalled""",
    Log: "_entries _writing base_index base_term flushed install issued snapshot unloaded",
    Membership: "_history",
    Commit: "applied handed_out index installing",
    Durability: "_commit_issued _held _issued _issued_number durable next_number outgoing",
    Follower: "_acknowledged _term owed verified",
    Rejoin: "_clearing _last_index _term",
    Replication: "_heartbeat_elapsed_ms _quorum_elapsed_ms due noop_index progress quiesce round snapshots_due",
    Progress: """answered applied_index beat_index commit_sent contact contact_beats doubted_round forgetful match_index
        next_index probe_end probing promotion_index quiet_ms replica round sent_index silence_ms skipped_beats state
        streak unapplied untold_ms window window_bytes""",
    RaftElection: f"{_ELECTION} _needed",
    Proposer: f"{_ELECTION} _promises _recovery _failed_donors _prepared_ms _deferred_ms _proposer_alive",
    Acceptor: "_sending_snapshot _snapshot_failed",
    LogRecovery: "_index _matched _retry_ms _wait_ms promise stalled_ms",
    Transfer: "_attempts _elapsed_ms _repeat_ms _tried transferee",
    Reads: "_counter _forwarded _rounds _waiting results",
    _Read: "asked_ms origin token",
    _Round: "index number reads sent_ms",
    Quiescence: "_idle_ms _round _wake_round asleep",
    Reconfiguration: "_settled",
}
"""The fields of each mutable class that are part of a state."""

OTHER_FIELDS = {
    "references to other parts": """_commit _durability _follower _log _membership _replication _state _transfer
        _disconnected _leadership_confirmed _may_lead _on_commit _on_retired _on_role _on_round _send_snapshot""",
    "constant during a search": "_random config group me protocol random replica",
    "derived from other fields": """_ends applied configuration count index last_index members partners peers position
        voters""",
    "empty between inputs": "reads sent snapshot_requests",
    "reset by `simplify`": "_candidacy_ms _now_ms _timeouts _told",
    "for display": "cause dropped",
}
"""The fields that need not be part of a state, by reason."""

_GETTERS = {kind: [attrgetter(name) for name in names.split()] for kind, names in FIELDS.items()}
_MUTABLE = {*FIELDS, list, deque, set, dict, Counter}


def save(machine: Machine) -> bytes:
    return pickle.dumps(machine, pickle.HIGHEST_PROTOCOL)


def load(saved: bytes) -> Machine:
    return pickle.loads(saved)


def identify(value: object) -> Hashable:
    """Return an immutable value that is equal for two machines, or parts of them, only if they will behave the same."""
    if isinstance(value, set):
        return frozenset(value)
    if isinstance(value, dict):
        items = [item for pair in value.items() for item in pair]
    elif isinstance(value, list | deque):
        items = value
    else:
        items = [get(value) for get in _GETTERS[type(value)]]
    return tuple([identify(item) if type(item) in _MUTABLE else item for item in items])


def simplify(machine: Machine) -> None:
    """Reset the values that would make equivalent states differ.

    This also stops four timers, which only delay or reject: the expiry of reads, the pause between notices of removal,
    the backoff of candidates, and a new leader's longer wait for its first responses.
    """
    core = machine.host.core
    election, timeout_ms = core._election, machine.host.config.election_timeout_ms
    core._reads._now_ms = core._reconfiguration._now_ms = election._timeouts = election._candidacy_ms = 0
    core._reconfiguration._told.clear()

    # The core only asks whether a silence has reached the election timeout.
    election._silence_ms = min(election._silence_ms, timeout_ms)
    for progress in core._replication.progress.values():
        progress.silence_ms = min(progress.silence_ms, timeout_ms)

    # The next campaign discards the votes of the previous one.
    if core._state.role in (Role.FOLLOWER, Role.LEADER):
        election._votes_received.clear()
        election._refused.clear()
        if isinstance(election, Proposer):
            election._promises.clear()

    # The numbers of write batches matter only while a batch is being written.
    if not machine.host.writing:
        durability = core._durability
        durability.durable = durability._issued_number = core._rejoin._clearing = 0
        durability.next_number = 1

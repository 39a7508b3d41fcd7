"""State the safety laws of a group as pure functions of its history and the views of its replicas.

* Election safety, log matching, leader completeness and state machine safety (Raft section 5, figure 3).
* Durability: a quorum has stored an entry before it commits.
* Reads: a read gets at most one result, whose index covers all entries that were committed when the read began.
* Quorum reads: no two reports confirm a state that lacks an entry which was committed before the earlier report.

`History` is an immutable value, so the explorer can treat it as part of a state. `SafetyChecker` keeps a mutable
record, and therefore suits only a single run.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from paramserver.consensus.core.interface import ReadResult, ReplicaId, ReplicaReport, Role
from paramserver.wire.quorum_read import NO_REPORT, confirms
from tests.unit.consensus.core.search.machine import View

Views = Mapping[ReplicaId, View]
PROBES_MAX = 3


class Violation(AssertionError):
    """A law is broken. The message begins with the law's name."""


class OpenRead(NamedTuple):
    replica: ReplicaId
    token: int
    floor: int
    """The last index that was committed when the read began."""


class Probe(NamedTuple):
    """The reports of all replicas at one moment. Any of them may be the first report of a slow quorum read."""

    floor: int
    reports: tuple[ReplicaReport, ...]


class History(NamedTuple):
    leaders: frozenset[tuple[int, ReplicaId]] = frozenset()
    """The (term, replica) of every leader so far."""
    committed: tuple[tuple[int, int], ...] = ()
    """The (term, CRC) of every committed entry."""
    commit_terms: tuple[int, ...] = ()
    """The term in which each of those entries was committed."""
    reads: tuple[OpenRead, ...] = ()
    probes: tuple[Probe, ...] = ()


# --- logs and leaders -----------------------------------------------------------------------------------------------


def after_change(history: History, replica: ReplicaId, before: View, views: Views) -> History:
    """Check a replica whose view has changed from `before`, and return the new history."""
    now, known = views[replica], len(history.committed)
    if now.compacted > known:
        raise Violation(f"state machine safety: replica {replica} has a snapshot of uncommitted entries")
    if now.log != before.log or now.compacted != before.compacted:
        _check_log_matching(history, replica, views)
    history = _record_commits(history, replica, before, views)
    history = _record_leader(history, replica, now)
    if len(history.committed) > known:
        # A new commit raises the bar for all replicas, although their views have not changed.
        for other in views:
            _check_completeness(history, other, views[other])
            _check_quorum_reads(history, views[other].report, views)
    elif now.report != before.report or now.role is not before.role:
        _check_completeness(history, replica, now)
        _check_quorum_reads(history, now.report, views)
    return history


def _complete_log(history: History, view: View) -> tuple[tuple[int, int], ...]:
    return history.committed[: view.compacted] + view.log


def _check_log_matching(history: History, replica: ReplicaId, views: Views) -> None:
    log = _complete_log(history, views[replica])
    for other, view in views.items():
        theirs = _complete_log(history, view)
        index = min(len(log), len(theirs))
        while index and log[index - 1][0] != theirs[index - 1][0]:
            index -= 1
        if log[:index] != theirs[:index]:
            raise Violation(f"log matching: replicas {replica} and {other} share entry {index}, but differ up to it")


def _record_commits(history: History, replica: ReplicaId, before: View, views: Views) -> History:
    now = views[replica]
    committed = _complete_log(history, now)[: now.commit_index]
    shared = min(now.commit_index, len(history.committed))
    if committed[:shared] != history.committed[:shared]:
        raise Violation(f"state machine safety: replica {replica} commits other entries than were committed before")
    if shared == now.commit_index:
        return history
    _check_stored_by_quorum(replica, before, views)
    commit_terms = history.commit_terms + (now.term,) * (now.commit_index - shared)
    return history._replace(committed=committed, commit_terms=commit_terms)


def _check_stored_by_quorum(replica: ReplicaId, before: View, views: Views) -> None:
    """Check the last newly committed entry. A disk that holds it also holds the entries before it."""
    now = views[replica]
    index = now.commit_index
    term, _ = now.log[index - now.compacted - 1]
    holders = {one for one, view in views.items() if (index, term) in view.stored or index <= view.stored_snapshot}
    # One input can commit an entry, append the next configuration, and commit again. Either may have decided.
    if not before.voters.is_quorum(holders) and not now.voters.is_quorum(holders):
        raise Violation(f"durability: replica {replica} commits entry {index}, which only {sorted(holders)} stored")


def _record_leader(history: History, replica: ReplicaId, now: View) -> History:
    if now.role is not Role.LEADER or (now.term, replica) in history.leaders:
        return history
    if any(term == now.term for term, _ in history.leaders):
        raise Violation(f"election safety: replica {replica} is the second leader of term {now.term}")
    return history._replace(leaders=history.leaders | {(now.term, replica)})


def _check_completeness(history: History, replica: ReplicaId, view: View) -> None:
    if view.role is not Role.LEADER:
        return
    due = max((index for index, term in enumerate(history.commit_terms, 1) if term < view.term), default=0)
    if _complete_log(history, view)[:due] != history.committed[:due]:
        raise Violation(f"leader completeness: replica {replica} leads term {view.term} without a committed entry")


# --- reads by read index --------------------------------------------------------------------------------------------


def after_read_began(history: History, replica: ReplicaId, token: int) -> History:
    return history._replace(reads=(*history.reads, OpenRead(replica, token, len(history.committed))))


def after_read_ended(history: History, replica: ReplicaId, result: ReadResult) -> History:
    read = next((one for one in history.reads if (one.replica, one.token) == (replica, result.token)), None)
    if read is None:
        raise Violation(f"one result: replica {replica} completes read {result.token}, which is not open")
    if not result.refused and result.index < read.floor:
        raise Violation(f"stale read: replica {replica} reads at {result.index}, but {read.floor} was committed before")
    return history._replace(reads=tuple(one for one in history.reads if one is not read))


def after_restart(history: History, replica: ReplicaId) -> History:
    return history._replace(reads=tuple(one for one in history.reads if one.replica != replica))


# --- quorum reads ---------------------------------------------------------------------------------------------------


def after_probe(history: History, views: Views) -> History:
    """Remember the current reports, so that all later reports are also paired with them."""
    probe = Probe(len(history.committed), tuple(view.report for view in views.values()))
    return history._replace(probes=(*history.probes, probe)[-PROBES_MAX:])


def _check_quorum_reads(history: History, report: ReplicaReport, views: Views) -> None:
    """Pair a report with no witness, with every current report, and with every remembered one."""
    current = [NO_REPORT, *(view.report for view in views.values())]
    _check_pairs(report, current, len(history.committed))
    for probe in history.probes:
        _check_pairs(report, probe.reports, probe.floor)


def _check_pairs(report: ReplicaReport, others: Iterable[ReplicaReport], floor: int) -> None:
    """Check both roles. The reader may have applied any index, so the rule must reject the last one below `floor`."""
    if not floor:
        return
    for other in others:
        if confirms(report, other, floor - 1) or confirms(other, report, floor - 1):
            raise Violation(f"stale quorum read: {report} and {other} confirm a state without entry {floor}")

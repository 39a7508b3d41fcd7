"""Converts a `Case` (the settings of a simulated run) from Raft to Paxos.

The conversion adds faults that often force a proposer to recover the log from an acceptor. They come from a separate
random source, so the case keeps every fault that it has under Raft.
"""

from __future__ import annotations

import random
from dataclasses import replace

from paramserver.consensus.core.protocols import PAXOS
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.faults import Fault, FaultKind
from paramserver.consensus.simulation.schedule import stream


def on_paxos(case: Case) -> Case:
    """Return the Paxos variant of a case.

    An acceptor normally delays its support for a proposer whose log is older than its own. About two thirds of the
    variants disable that delay, so that such a proposer can win and must recover the log.
    """
    source, runtime = stream(case.seed, "paxos"), case.options.runtime
    raft = replace(runtime.raft, recover_after_ms=source.choice((0, 0, runtime.raft.recover_after_ms)))
    options = replace(case.options, runtime=replace(runtime, protocol=PAXOS, raft=raft))
    plan = sorted((*case.plan, *_draw_star(source, case)), key=lambda fault: fault.at_ms)
    return replace(case, options=options, plan=tuple(plan))


def _draw_star(source: random.Random, case: Case) -> list[Fault]:
    """Return faults that isolate one node (the hub) until it lags, and then cut every link except the hub's."""
    hub = source.choice(case.node_ids)
    links = [(one, other) for one in case.node_ids for other in case.node_ids if one != other]
    at_ms, lag_ms = source.randrange(600, 1200), source.choice((30, 200, 600))
    if case.nodes < 3:
        return []
    isolated = tuple(link for link in links if hub in link)
    star = tuple(link for link in links if hub not in link)
    # With three voters, a leader that can reach the hub keeps its quorum. Kill the leader to force an election.
    leader_ends = Fault(
        at_ms=at_ms + lag_ms,
        kind=FaultKind.KILL,
        leader_of=source.choice(case.group_ids),
        for_ms=source.choice((5, 900)),
    )
    return [
        Fault(at_ms=at_ms, kind=FaultKind.CUT, links=isolated, for_ms=lag_ms),
        Fault(at_ms=at_ms + lag_ms, kind=FaultKind.CUT, links=star, for_ms=source.randrange(800, 2000)),
        leader_ends,
    ]

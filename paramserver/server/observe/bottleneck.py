"""Names what limits a job's steps, and what to try, in one sentence.

The verdict is a pure function of the job's report and the servers' statuses. A stuck step comes first. Otherwise, the
largest loss decides: the wait for one rank, or the exchange with the servers. Sentences contain unescaped text.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.observe.job_status import ABSENT, COMPUTING, EXCHANGING, LEFT, LOST, SILENT, JobReport, RankRow
from paramserver.server.observe.node_status import NodeReport, PaceReport
from paramserver.wire.job_reports import StepTimes

STRAGGLER_SHARE = 0.2
"""A rank is a straggler if the others wait for it during this share of a step."""
EXCHANGE_SHARE = 0.4
"""The exchange with the servers, or waiting in general, limits a job if it takes this share of a step."""
COMPUTING_SHARE = 0.5
"""A job that computes for a smaller share of a step is not balanced, even if no other part reaches its own limit."""
CPU_WAITING = 0.3
"""A server is starved if it waits for a core, or is paused, during this share of the time."""
CPU_CORES = 0.8
"""A server that uses this many cores is limited by its event loop."""
DISK_BUSY = 0.3
"""A disk that is busy during this share of the time explains slow commits."""
LINK_FACTOR = 4
"""A link is slow only if the others wait this many times as long for its rank as for the median rank. A busy server
reads the ranks in turn, which makes the last of them look slow by up to three times the median.
"""
SLOWER_FACTOR = 1.5
"""In ASP mode, where no rank waits, a rank is slow if its steps take this many times as long as those of others."""

_PROFILE = "check its device, its data loading and other processes on its host"
_COMPRESS = "compress gradients with `codec`"
_LARGER_STEPS = "do more work per step"
_WHY_AWAITED = {
    COMPUTING: f"is still computing; {_PROFILE}",
    SILENT: "has stopped responding; check its process and its host",
    LOST: "has died; restart it",
    LEFT: "has left; start it again",
    ABSENT: "has not joined; start it",
}


@dataclass(frozen=True, slots=True)
class Bottleneck:
    """A verdict.

    Attributes:
        kind: "balanced", "rank", "link", "disk", "cpu", "network", "servers", "uneven", "idle" or "unknown".
        text: The sentence. It is empty if the kind is "unknown".
        rank: The rank that the sentence names, if any.
        node: The server that the sentence names, if any.
        stuck: Whether a step has been waiting for unusually long.
    """

    kind: str
    text: str = ""
    rank: int | None = None
    node: int | None = None
    stuck: bool = False


def bottleneck_of(job: JobReport, nodes: Sequence[NodeReport]) -> Bottleneck:
    if job.stuck_s:
        return _stuck(job, nodes)
    if job.idle_s:
        return Bottleneck("idle", f"no rank has pushed for {_duration(job.idle_s)}; check what the script is doing")
    if (times := job.times) is None or not times.step:
        return Bottleneck("unknown")
    exchange = (times.sending + times.committing + times.receiving) / times.step
    if (straggler := _straggler(job, times)) is not None:
        return straggler
    waiting, computing = times.waiting / times.step, times.computing / times.step
    if exchange >= EXCHANGE_SHARE or (computing < COMPUTING_SHARE and exchange >= waiting):
        return _of_exchange(times, nodes)
    if waiting >= EXCHANGE_SHARE or computing < COMPUTING_SHARE:
        text = f"different ranks are late in different steps, so waiting takes {waiting:.0%} of a step"
        return _starved(nodes) or Bottleneck("uneven", f"{text}; even out the batches, or train asynchronously")
    return Bottleneck("balanced", f"the job is balanced: computing takes {computing:.0%} of a step")


# --- a slow rank


def _straggler(job: JobReport, times: StepTimes) -> Bottleneck | None:
    """Name the worst rank, if it costs more than the exchange of a quick rank does."""
    quick = job.quick_times or times
    row = max(job.ranks, key=lambda row: (row.waited_share, row.times.step if row.times else 0.0), default=None)
    if row is None or (own := row.times) is None:
        return None
    if job.mode == "asp":
        if own.step < SLOWER_FACTOR * quick.step or not quick.step:
            return None
        effect = f"its steps take {own.step / quick.step:.1f} times as long as those of the others, which do not wait"
    elif row.waited_share >= STRAGGLER_SHARE and row.waited_s >= quick.sending + quick.committing + quick.receiving:
        effect = f"the others wait {_duration(row.waited_s)} per step for it ({row.waited_share:.0%})"
    else:
        return None
    if _transfers(own) - _transfers(quick) > own.computing - quick.computing:
        if row.waited_s < LINK_FACTOR * job.waited_median_s:
            return None
        text = f"the link to {_named(row)} is slow: {effect}; check its network, or {_COMPRESS}"
        return Bottleneck("link", text, rank=row.rank)
    return Bottleneck("rank", f"{_named(row)} computes slowly: {effect}; {_PROFILE}", rank=row.rank)


def _transfers(times: StepTimes) -> float:
    return times.sending + times.receiving


# --- slow servers


def _of_exchange(times: StepTimes, nodes: Sequence[NodeReport]) -> Bottleneck:
    """A starved server delays every part, and its disk looks busy, so the CPUs are examined first."""
    if (starved := _starved(nodes)) is not None:
        return starved
    paces = _paces(nodes)
    commits = f"committing takes {times.committing / times.step:.0%} of a step"
    node = max(paces, key=lambda node: paces[node].cpu_cores, default=0)
    if paces and paces[node].cpu_cores >= CPU_CORES:
        text = f"the CPU of node {node} is saturated ({paces[node].cpu_cores:.1f} cores)"
        return Bottleneck("cpu", f"{text}; add servers, or {_LARGER_STEPS}", node=node)
    if _transfers(times) > times.committing:
        text = f"the network limits the job: transfers take {_transfers(times) / times.step:.0%} of a step"
        return Bottleneck("network", f"{text}; {_COMPRESS}, or {_LARGER_STEPS}")
    node = max(paces, key=lambda node: paces[node].disk_busy, default=0)
    if paces and paces[node].disk_busy >= DISK_BUSY:
        text = f"the disk of node {node} limits the job ({paces[node].disk_busy:.0%} busy): {commits}"
        return Bottleneck("disk", f"{text}; use faster disks, or {_LARGER_STEPS}", node=node)
    text = f"{commits}, although no disk or CPU is saturated"
    return Bottleneck("servers", f"{text}; check the links between the servers, or {_LARGER_STEPS}")


def _starved(nodes: Sequence[NodeReport]) -> Bottleneck | None:
    """The kernel reports the wait for a core. A pause by a signal or a hypervisor only shows in the server's timers."""
    paces = _paces(nodes)
    node = max(paces, key=lambda node: paces[node].cpu_waiting, default=0)
    if paces and paces[node].cpu_waiting >= CPU_WAITING:
        text = f"the CPU of node {node} limits the job: it waits for a core {paces[node].cpu_waiting:.0%} of the time"
        return Bottleneck("cpu", f"{text}; raise its CPU limit, or move other processes away", node=node)
    node = max(paces, key=lambda node: paces[node].loop_late, default=0)
    if paces and paces[node].loop_late >= CPU_WAITING and paces[node].cpu_cores < CPU_CORES:
        text = f"the CPU of node {node} limits the job: the server is paused {paces[node].loop_late:.0%} of the time"
        return Bottleneck("cpu", f"{text}; check its machine for swapping and for stolen CPU time", node=node)
    return None


def _paces(nodes: Sequence[NodeReport]) -> dict[int, PaceReport]:
    """Return the load of each server, except for those that training no longer waits for."""
    behind = {peer.node for node in nodes if node.pace for peer in node.pace.peers if peer.left_behind}
    return {node.node: node.pace for node in nodes if node.pace is not None and node.node not in behind}


# --- a stuck step


def _stuck(job: JobReport, nodes: Sequence[NodeReport]) -> Bottleneck:
    awaited = [one for node in nodes for one in node.awaited if one.model == job.model]
    step = min((one.step for one in awaited), default=job.step)
    waited = f"step {step} has waited {_duration(job.stuck_s)} for"
    ranks = sorted({rank for one in awaited for rank in one.ranks})
    # The leaders do not report the ranks that the staleness limit or one of the job's internal models waits for.
    if not ranks and job.mode in ("fixed", "ssp"):
        ranks = [row.rank for row in job.ranks if row.state in _WHY_AWAITED][:1]
    if not ranks:
        stalled = next((node for node in nodes if node.disk_problem), None)
        if stalled is None:
            return Bottleneck("servers", f"{waited} the servers; check the cluster's health", stuck=True)
        text = f"{waited} the disk of node {stalled.node}, which is {stalled.disk_problem}; check that disk"
        return Bottleneck("disk", text, node=stalled.node, stuck=True)
    row = next((row for row in job.ranks if row.rank in ranks), RankRow(rank=ranks[0], state=""))
    others = [rank for rank in ranks if rank != row.rank]
    also = f" (also awaited: rank {listed(others, ', ')})" if others else ""
    if row.state == EXCHANGING:
        text = f"{waited} {_named(row)}, whose push has not arrived; check its network{also}"
        return Bottleneck("link", text, rank=row.rank, stuck=True)
    why = _WHY_AWAITED.get(row.state, "has not pushed; check its process")
    return Bottleneck("rank", f"{waited} {_named(row)}, which {why}{also}", rank=row.rank, stuck=True)


def _named(row: RankRow) -> str:
    return f"rank {row.rank} on {row.host}" if row.host else f"rank {row.rank}"


def _duration(seconds: float) -> str:
    if seconds < 1:
        return f"{seconds * 1000:.3g} ms" if seconds < 0.1 else f"{seconds * 1000:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"

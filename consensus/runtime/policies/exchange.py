"""Gather the evidence about this node, and exchange verdicts with its peers (C11 one-verdict).

A *peer* is a node that shares a group with this one. Each peer gets a `FitnessReport` once per `report_ms`, and at once
when something changes that the peer would act on. A peer's last verdict holds until it sends another or falls silent.

A peer that has never sent a report, for example because it has had no handshake yet, falls silent in the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.policies import speed
from paramserver.consensus.runtime.policies.capacity import CapacityHistory
from paramserver.consensus.runtime.policies.diagnosis import Diagnosis
from paramserver.consensus.runtime.policies.followers import Followers
from paramserver.consensus.runtime.policies.judge import Evidence, Judge
from paramserver.consensus.runtime.policies.periods import Periods, RecentTotal
from paramserver.consensus.runtime.policies.snapshot_allowance import SnapshotWork, allow_for_snapshots
from paramserver.consensus.runtime.policies.usage import CpuTimes, Usage, UsageMeter
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.transport.fitness import FitnessReport, Observation, State, Verdict

DENIED_REPORTS = 0.8
"""A snapshot that was denied space counts as a full disk for this many intervals. One denial is not yet a fault."""


@dataclass(slots=True)
class _Peer:
    report: FitnessReport | None = None
    silent_ms: int = 0
    """The time since its last report."""
    told: tuple[object, ...] = ()
    """What the peer would act on in the last report that it was sent."""


class Fitness:
    """The verdicts that one node knows. `groups` is the node's own mapping, so it always shows the current groups.

    `has_room` returns whether the volume is large enough.
    """

    def __init__(
        self,
        services: Services,
        groups: Mapping[GroupId, GroupHandle],
        followers: Followers,
        periods: Periods,
        *,
        cpu_times: CpuTimes,
        has_room: Callable[[], bool],
        send: Callable[[NodeId, FitnessReport], None],
    ) -> None:
        self._services = services
        self._groups = groups
        self._followers = followers
        self._periods = periods
        self._send = send
        self._has_room = has_room
        self._judge = Judge(periods, services.options.slowdown_max)
        self._diagnosis = Diagnosis(periods)
        self.verdict = Verdict()
        """This node's own verdict."""
        self._meter = UsageMeter(services, cpu_times)
        self._peers: dict[NodeId, _Peer] = {}
        self.usage = Usage()
        self._capacities = CapacityHistory(periods)
        self._speed: speed.Speed | None = None
        self._loading = self._delayed_before_loading = False
        self._window_ms = RecentTotal()
        self._paused_ms = 0
        self._denials = 0
        self._denied_until_ms = 0.0
        self._measured = False

    @property
    def steps_down(self) -> bool:
        """Whether this node's disk has stalled while others work. Its replicas must then not even campaign."""
        return self._services.writer.outrun

    def verdict_of(self, node: NodeId) -> Verdict:
        if node == self._services.node:
            return self.verdict
        peer = self._peers.get(node)
        if peer is None:
            return Verdict()
        if peer.silent_ms >= self._periods.stuck_ms:
            return Verdict(State.SILENT)
        return peer.report.verdict if peer.report is not None else Verdict()

    # --- inputs -----------------------------------------------------------------------------------------------------

    def received(self, node: NodeId, report: FitnessReport) -> None:
        peer = self._peers.setdefault(node, _Peer())
        peer.report, peer.silent_ms = report, 0

    def connection(self, node: NodeId, *, closed: bool) -> None:
        """Send a new connection a report at once, because the peer may have restarted."""
        if not closed and node in self._peers:
            self._peers[node].told = ()

    def note_pause(self, paused_ms: int) -> None:
        """Record a pause of this process. It says nothing about the disk or the peers, so it is no elapsed time."""
        self._paused_ms += paused_ms
        self._meter.paused_ms.open += paused_ms
        self._window_ms.open += paused_ms

    def update(self, elapsed_ms: int, now_ms: int) -> None:
        """Judge this node, and send the reports that are due."""
        self._window_ms.open += elapsed_ms
        interval_over = self._window_ms.open >= self._periods.report_ms
        if interval_over or not self._measured:
            self._follow_membership()
        for peer in self._peers.values():
            peer.silent_ms += elapsed_ms
        if interval_over:
            self._close_interval(now_ms)
        self._form_verdict(elapsed_ms, now_ms)
        # A leader that has lost track of this node reports no lag, which must not end a catch-up.
        self._measured &= self.verdict.keeps_up
        for node, peer in self._peers.items():
            self._report(node, peer, self._followers.observation(node, now_ms), due=interval_over)

    def _form_verdict(self, elapsed_ms: int, now_ms: int) -> None:
        evidence = allow_for_snapshots(self._own_evidence(), self._snapshot_work(now_ms))
        was_too_slow = self._judge.decision.too_slow
        decision = self._judge.update(evidence, elapsed_ms)
        self.verdict = self._diagnosis.update(decision, evidence.speed, elapsed_ms + self._paused_ms)
        self._paused_ms = 0
        if decision.too_slow and not was_too_slow:
            self._capacities.forget_recent()

    def _follow_membership(self) -> None:
        nodes = {node for handle in self._groups.values() for node in handle.elsewhere.values() if node}
        self._peers = {node: self._peers.get(node) or _Peer() for node in sorted(nodes)}
        self._measured = bool(self._groups) and (self._measured or all(map(self._is_measured, self._groups.values())))

    def _is_measured(self, handle: GroupHandle) -> bool:
        """Return whether the replica runs, and its leader has reported its position."""
        if handle.problem:
            return True  # The replica's own status reports that it cannot run.
        _, leader, _ = handle.leader()
        peer = self._peers.get(leader)
        if peer is None:
            return leader != 0
        return peer.report is not None and peer.report.observation.complete

    # --- evidence ---------------------------------------------------------------------------------------------------

    def _reports(self) -> list[FitnessReport]:
        """Return the reports of the peers that are not silent."""
        heard = (peer.report for peer in self._peers.values() if peer.silent_ms < self._periods.stuck_ms)
        return [report for report in heard if report is not None]

    def _close_interval(self, now_ms: int) -> None:
        window_ms = self._window_ms.close()
        self._followers.close_interval(window_ms)
        self.usage = self._meter.close_interval(window_ms)
        reports = self._reports()
        as_leader = self._followers.observation(self._services.node, now_ms)
        as_follower = [report.observation for report in reports]
        own, peers = speed.performance_of(self.usage, as_leader, as_follower), [one.performance for one in reports]
        self._capacities.add(own, self.usage)
        loading = any(handle.loading for handle in self._groups.values())
        if speed.only_sends(self.usage, as_leader, as_follower) and not loading:
            return
        if not self._loading:
            self._delayed_before_loading = self._speed is not None and self._speed.delayed
        decline = self._capacities.decline(self.usage, own, peers)
        self._speed, self._loading = speed.relative_speed(self.usage, as_leader, as_follower, peers, decline), loading

    def _own_evidence(self) -> Evidence:
        writer = self._services.writer
        observations = [report.observation for report in self._reports()]
        return Evidence(
            has_replicas=bool(self._groups),
            measured=self._measured,
            disk_full=writer.full(),
            has_room=self._has_room(),
            # A process that gets no CPU time cannot complete writes either.
            disk_stalled=writer.stalled and self.usage.cpu_waiting < speed.STARVED,
            lagging=any(map(self._is_lagging, observations)),
            far_behind=any(map(self._is_far_behind, observations)),
            stuck=any(one.stuck for one in observations),
            limiting=any(one.limiting for one in observations),
            speed=self._speed,
            paused_ms=self._paused_ms,
        )

    def _snapshot_work(self, now_ms: int) -> SnapshotWork:
        denials = self._services.dropped["snapshot_no_space"]
        if denials != self._denials:
            self._denials, self._denied_until_ms = denials, now_ms + DENIED_REPORTS * self._periods.report_ms
        return SnapshotWork(
            holds_up_log=self.usage.awaiting_snapshots >= speed.SIGNIFICANT and self.usage.snapshot_bytes_per_s > 0,
            compacting=self._services.writing.all_taken(),
            denied_space=now_ms < self._denied_until_ms,
            loading=self._loading,
            delayed_before_loading=self._delayed_before_loading,
        )

    def _is_lagging(self, observation: Observation) -> bool:
        return observation.lag_bytes > self._services.options.burst_bytes

    def _is_far_behind(self, observation: Observation) -> bool:
        return observation.needs_snapshot or observation.lag_ms > self._periods.lag_ms_max

    # --- reporting --------------------------------------------------------------------------------------------------

    def _report(self, node: NodeId, peer: _Peer, observation: Observation, *, due: bool) -> None:
        behind = self._is_lagging(observation), self._is_far_behind(observation), observation.stuck
        news = (self.verdict.state, observation.complete, behind)
        if due or news != peer.told:
            peer.told = news
            report = FitnessReport(
                incarnation=self._services.incarnation,
                verdict=self.verdict,
                performance=self._capacities.best,
                observation=observation,
            )
            self._send(node, report)

"""Collects the workers' reports on the leader of the metadata group, and describes the jobs on request.

Workers report with their lease renewals, so a new leader knows every rank again after one renewal. Only the scalars are
logged, once per STORE_S for each model and when a worker leaves. A report never makes a renewal fail or wait. This
module runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace

from paramserver.common.errors import Refusal
from paramserver.model.companions import FRAGMENT, internal
from paramserver.model.spec import STEP_MAX, Mode
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.ranks.curves import AddScalars, merged, run_of
from paramserver.server.catalogue.state import Lease, ModelId, ModelRecord, SessionId
from paramserver.server.features import SCALARS
from paramserver.server.observe.job_ranks import JobRanks
from paramserver.server.observe.job_status import JobReport, Scalar
from paramserver.server.security.tokens import may_access
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job_reports import PARTS, POINTS_MAX, SCALARS_MAX, TEXT_CHARACTERS_MAX, Series, WorkerReport
from paramserver.wire.messages import read

JOBS_MAX = 100
CURVES_MAX = 10
"""The most jobs in one response, and the most of them that have curves."""
STORE_S = 1.0
SILENT_LEASES = 0.6
"""A worker is silent after this share of a lease without a report, which means that it has missed a renewal."""
LATEST_S = 15.0
"""The latest value of a scalar omits the ranks that reported it this much earlier than another rank."""
SECONDS_MAX = 1e9
COUNT_MAX = 1 << 32


class _Job:
    def __init__(self, leases: tuple[Lease, ...]) -> None:
        self.ranks = JobRanks(leases)
        self.unstored: tuple[Series, ...] = ()
        self.latest: dict[str, dict[int, tuple[float, float]]] = {}
        """The time and the last value of each scalar, by name and rank."""

    def add_scalars(self, rank: int, scalars: Iterable[Series], now_s: float) -> None:
        accepted = []
        for series in scalars:
            if series.name in self.latest or len(self.latest) < SCALARS_MAX:
                self.latest.setdefault(series.name, {})[rank] = now_s, series.latest
                accepted.append(series)
        self.unstored = merged(self.unstored, accepted)

    def averaged(self) -> tuple[Series, ...]:
        """Return the unstored points, each series with the mean of the ranks' last values."""
        return tuple(replace(series, latest=self._mean(series.name)) for series in self.unstored)

    def _mean(self, name: str) -> float:
        values = self.latest[name].values()
        since_s = max(time_s for time_s, _ in values) - LATEST_S
        recent = [value for time_s, value in values if time_s >= since_s]
        return sum(recent) / len(recent)


class JobBoard:
    def __init__(self, leader: CatalogueLeader, machine: CatalogueMachine) -> None:
        self._leader = leader
        self._machine = machine
        self._term = 0
        self._jobs: dict[ModelId, _Job] = {}
        self._storing: asyncio.Task[None] | None = None

    # --- reports

    def claiming(self, model: ModelRecord) -> None:
        """Begin to follow a model before a worker claims a rank, so that its first workers get an event too."""
        if _is_job(model):
            self._job(model)

    def record(self, model: ModelRecord, rank: int, message: pb.WorkerReport) -> None:
        """Record the report of a worker that holds the rank. An invalid report is ignored."""
        if not _is_job(model) or not _is_valid(message):
            return
        job, report, now_s = self._job(model), read(WorkerReport, message), self._now_s()
        job.ranks.record(rank, report, now_s)
        if report.scalars:
            job.add_scalars(rank, report.scalars, now_s)
        if job.unstored and (self._storing is None or self._storing.done()):
            self._storing = asyncio.create_task(self._keep_storing(), name="storing scalars")

    async def release(self, session: SessionId, request: pb.ReleaseRankRequest) -> None:
        """Record that a worker is about to release its rank. The servers may stop next, so store its scalars now."""
        model, rank = self._machine.models.get(request.model), request.rank
        if model is None or not _is_job(model) or rank >= len(model.leases):
            return
        if model.leases[rank] != Lease(request.lease_epoch, session, held=True):
            return
        self._job(model).ranks.releasing(rank, request.lease_epoch)
        if request.HasField("report"):
            self.record(model, rank, request.report)
        await self._store(model)

    def follow(self) -> None:
        """Record which workers have joined or gone. Call this about once per second."""
        if not self._leader.leads:
            self._jobs.clear()
            return
        self._check_term()
        models, now_s = self._machine.models, self._now_s()
        self._jobs = {model: job for model, job in self._jobs.items() if model in models}
        for model in models.values():
            if model.model in self._jobs or _is_job(model):
                self._job(model).ranks.follow(model.leases, now_s)

    def _check_term(self) -> None:
        if (term := self._leader.require_leadership().term) != self._term:
            self._term, self._jobs = term, {}

    def _job(self, model: ModelRecord) -> _Job:
        self._check_term()
        if model.model not in self._jobs:
            self._jobs[model.model] = _Job(model.leases)
        return self._jobs[model.model]

    def _now_s(self) -> float:
        return self._leader.now_ms() / 1000

    # --- scalars

    async def _keep_storing(self) -> None:
        while self._leader.leads and not self._leader.lacking(SCALARS):
            models = self._machine.models
            unstored = [models[model] for model, job in self._jobs.items() if job.unstored and model in models]
            if not unstored:
                return
            for model in unstored:
                await self._store(model)
            await asyncio.sleep(STORE_S)

    async def _store(self, model: ModelRecord) -> None:
        """Log the new points. They stay in memory while a server lacks the command, or the log rejects it."""
        job = self._jobs.get(model.model)
        if job is None or not job.unstored or self._leader.lacking(SCALARS):
            return
        scalars, job.unstored = job.averaged(), ()
        try:
            await self._leader.commit(AddScalars(run_of(model), scalars))
        except Refusal:
            job.unstored = merged(scalars, job.unstored)

    # --- descriptions

    def jobs(self, *, ranks: int, curves: bool = False, model: ModelId = 0) -> list[JobReport]:
        """Describe the jobs, or only that of `model`, with their worst `ranks` ranks. Only the leader has any.

        A caller whose token is limited to some models gets only their jobs.
        """
        self.follow()
        models = self._machine.models
        found = [models[one] for one in self._jobs if model in (0, one) and one in models]
        found = [one for one in found if any(lease.epoch for lease in one.leases) and may_access(one.spec)]
        found.sort(key=lambda one: (not any(lease.held for lease in one.leases), -one.model))
        described, curves_left = [], CURVES_MAX if curves else 0
        for one in found[:JOBS_MAX]:
            described.append(self._described(one, ranks, with_curves=curves_left > 0))
            curves_left -= bool(described[-1].scalars)
        return described

    def _described(self, model: ModelRecord, ranks: int, *, with_curves: bool) -> JobReport:
        job, silent_s = self._jobs[model.model], SILENT_LEASES * self._leader.lease_ms / 1000
        report = job.ranks.report(model, self._now_s(), silent_s=silent_s, ranks_max=ranks)
        scalars = merged(self._machine.curves.get(run_of(model), ()), job.averaged())
        return replace(report, scalars=tuple(_scalar(series, with_curves) for series in scalars))


def _is_job(model: ModelRecord) -> bool:
    """The internal models of a job are omitted, except for the fragments of a run that has no other model."""
    spec = model.spec
    owned = None if spec.internal is False else internal(spec.name, spec.mode)
    return spec.mode is not Mode.PUBLISHED and not model.loading and (owned is None or owned[1] is FRAGMENT)


def _scalar(series: Series, with_curve: bool) -> Scalar:
    points = series.points if with_curve else ()
    curve = tuple((point.step, point.total / point.count) for point in points if point.count)
    return Scalar(series.name, series.points[-1].step, series.latest, curve)


def _is_valid(report: pb.WorkerReport) -> bool:
    parts = [getattr(report.times, part) for part in PARTS]
    if len(report.scalars) > SCALARS_MAX or (report.HasField("times") and not sum(parts) > 1 / SECONDS_MAX):
        return False
    texts = [report.host, report.device, *(series.name for series in report.scalars)]
    return (
        all(len(text) <= TEXT_CHARACTERS_MAX for text in texts)
        and all(0 <= seconds < SECONDS_MAX for seconds in (*parts, report.since_push_s, report.blocked_s))
        and all(0 < len(series.points) <= POINTS_MAX for series in report.scalars)
        and all(one.step < STEP_MAX and one.count < COUNT_MAX for series in report.scalars for one in series.points)
    )

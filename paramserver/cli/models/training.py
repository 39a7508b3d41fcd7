"""Formats the training job of a model: its headline for `status`, and its steps, ranks and events for `model show`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from paramserver.cli.text import SENTENCE_MAX, escape, listing

if TYPE_CHECKING:
    from paramserver.server.observe.job_status import RankRow
    from paramserver.server.observe.jobs import Job
    from paramserver.wire.job_reports import StepTimes

RANKS_SHOWN = 16
"""The most ranks that a table lists. A larger job shows its worst ranks and a summary."""
EVENTS_SHOWN = 10
RANK_HEAD = ("rank", "state", "host", "device", "step", "last push", "restarts", "others waited")


def has_trained(job: Job) -> bool:
    """Return whether the job has workers, or has left something to show."""
    return bool(job.workers or job.scalars or job.step is not None)


def explains_steps(jobs: Sequence[Job]) -> bool:
    """Return whether a job names its bottleneck, which is more specific than the verdict on the servers alone."""
    return any(job.workers and job.bottleneck.kind not in ("idle", "unknown") for job in jobs)


def headline(job: Job) -> list[str]:
    """Format the job's progress, workers and latest scalars, and below them its bottleneck."""
    facts = [] if job.step is None else [f"step {job.step}"]
    if job.workers and job.steps_per_s is not None:
        facts.append(f"{job.steps_per_s:.1f} steps/s" if job.steps_per_s >= 1 else f"{job.steps_per_s:.2g} steps/s")
    facts.append(_workers(job))
    facts += [f"{escape(one.name)} {one.value:.4g}" for one in sorted(job.scalars, key=lambda one: one.name != "loss")]
    verdict = [f"  {escape(job.bottleneck.text, SENTENCE_MAX)}"] if job.bottleneck.text else []
    return [f"job {escape(job.name)}: {', '.join(facts)}", *verdict]


def lines(job: Job | None) -> list[str]:
    """Format everything about the job. The result is empty, or ends with an empty line."""
    if job is None or not has_trained(job):
        return []
    sections = [headline(job), _parts(job.times), _ranks(job), _events(job)]
    return [line for section in sections if section for line in (*section, "")]


def _workers(job: Job) -> str:
    if not job.workers:
        return "no workers"
    if job.mode in ("fixed", "ssp"):  # These modes need every rank.
        return f"{job.workers} of {job.rank_count} worker{'s' * (job.rank_count > 1)}"
    return f"{job.workers} worker{'s' * (job.workers > 1)}"


def _parts(times: StepTimes | None) -> list[str]:
    from paramserver.wire.job_reports import PARTS

    if times is None or not times.step:
        return []
    seconds = [getattr(times, part) for part in PARTS]
    durations = ("time", _duration(times.step), *map(_duration, seconds))
    shares = ("share", "100%", *(f"{one / times.step:.0%}" for one in seconds))
    return listing(("recent steps", "total", *PARTS), [durations, shares])


def _ranks(job: Job) -> list[str]:
    """List the ranks in order, or only the worst ones if there are many. `job.ranks` begins with the worst."""
    rows = [row for row in job.ranks if row.state != "absent" or job.mode in ("fixed", "ssp")]
    if len(rows) <= RANKS_SHOWN:
        return listing(RANK_HEAD, [_rank(row) for row in sorted(rows, key=lambda row: row.rank)]) if rows else []
    summary = (
        f"the worst {RANKS_SHOWN} of {len(rows)} ranks; --json lists all. In total, {job.lost} lost, {job.silent} "
        f"silent, median wait {_duration(job.waited_median_s)}"
    )
    return [*listing(RANK_HEAD, [_rank(row) for row in rows[:RANKS_SHOWN]]), summary]


def _rank(row: RankRow) -> tuple[str, ...]:
    return (
        str(row.rank),
        escape(row.state),
        escape(row.host) or "-",
        escape(row.device) or "-",
        "-" if row.step is None else str(row.step),
        "-" if row.since_push_s is None else f"{_duration(row.since_push_s)} ago",
        str(row.restarts),
        f"{_duration(row.waited_s)}/step ({row.waited_share:.0%})" if row.waited_s else "-",
    )


def _events(job: Job) -> list[str]:
    rows = [(f"{_duration(one.ago_s)} ago", escape(one.text, SENTENCE_MAX)) for one in job.events[:EVENTS_SHOWN]]
    return listing(("when", "event"), rows) if rows else []


def _duration(seconds: float) -> str:
    if seconds < 0.01:
        return f"{1000 * seconds:.1f} ms"
    if seconds < 1:
        return f"{1000 * seconds:.0f} ms"
    if seconds < 90:
        return f"{seconds:.1f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.0f} h"

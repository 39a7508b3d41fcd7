"""Extends this node's status with the data for the monitoring page.

The size of the response is limited, regardless of how many models exist.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

from paramserver.model.fragments import fragmented_runs
from paramserver.model.spec import Mode, ModelSpec
from paramserver.model.versions import holds_state, rests_on, whole_name
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.observe.history import WINDOW_S, History
from paramserver.server.observe.incidents import Incidents
from paramserver.server.observe.load import Load
from paramserver.server.observe.runs import run_labels
from paramserver.server.observe.steps import StepFigures
from paramserver.server.peers.groups import Groups
from paramserver.server.shard.machine.state import Shard
from paramserver.v1 import paramserver_pb2 as pb

MODELS_MAX = 200
"""The most models that a node reports, in order of recent activity. The page shows fewer. A DiLoCo run stores each
fragment of its weights as a separate model, and the page merges these into one.
"""
USES_MAX = 2000
VERSIONS_MAX = 5
GAUGES = ("loop_lag_ms_p99_1m", "memory_bytes", "memory_bytes_bound", "push_streams")


class _Local(NamedTuple):
    """What this node knows about a model.

    For published weights, `steps` is the newest version plus one, or 0 if no version has been published.
    """

    spec: ModelSpec
    open: bool
    steps: int


class Contribution:
    """Samples this node's activity and reports it in the node's status.

    `catalogue` returns the models in this node's replica of the metadata group (group 0), if it hosts one.
    """

    def __init__(
        self,
        *,
        groups: Groups,
        shards: Callable[[], Iterable[Shard]],
        catalogue: Callable[[], Iterable[ModelRecord]],
        gauges: Callable[[], Mapping[str, float]],
        load: Load,
        steps: StepFigures,
        incidents: Incidents,
        now_s: Callable[[], float],
    ) -> None:
        self._groups = groups
        self._shards = shards
        self._catalogue = catalogue
        self._gauges = gauges
        self._load = load
        self._steps = steps
        self._incidents = incidents
        self._history = History(now_s)
        self._recovered: dict[int, int] = {}
        """For each group, the last log index when its replica was first seen. Until the replica has applied that index,
        it is replaying its log.
        """
        self._replaying: set[int] = set()

    def sample(self) -> None:
        """Record the step counts and commit times in the history. Call this about once per second."""
        counts = {model: local.steps for model, local in self._models().items()}
        replayed, self._replaying = self._replaying, set(self._groups_replaying())
        # After a restart, a replica replays its log, which raises its step counts. These increases must not count as
        # new steps. Ignore them only for the models of the replaying groups. Suspending all sampling could last
        # indefinitely, because a group without a leader can appear to be replaying forever.
        groups = replayed | self._replaying
        stale = {shard.info.create.model for group in groups - {0} for shard in self._shards_of(group)}
        if 0 in groups:
            stale |= {model.model for model in self._published()}
        self._history.sample(counts, self._steps.take_commits(), stale)

    def _shards_of(self, group: int) -> list[Shard]:
        hosted = self._groups.hosted.get(group)
        return [] if hosted is None else list(hosted.machine.shards.values())

    def _groups_replaying(self) -> Iterator[int]:
        for group, hosted in self._groups.hosted.items():
            core = hosted.handle.status().core
            if core is None or core.applied_index < min(
                core.last_index, self._recovered.setdefault(group, core.last_index)
            ):
                yield group

    def add(self, status: pb.NodeStatus) -> None:
        gauges = self._gauges()
        status.gauges.update({name: gauges[name] for name in GAUGES if name in gauges})
        status.incidents.extend(self._incidents.told())
        status.commits.extend(self._history.commits())
        models = self._models()
        for model in sorted(models, key=self._activity)[:MODELS_MAX]:
            status.progress.append(self._progress(model, models[model]))
        status.uses.extend(islice(self._uses(), USES_MAX))

    def _published(self) -> list[ModelRecord]:
        return [one for one in list(self._catalogue()) if one.spec.mode is Mode.PUBLISHED and not one.holds_version]

    def _models(self) -> dict[int, _Local]:
        models: dict[int, _Local] = {}
        for shard in self._shards():
            create, steps = shard.info.create, shard.block_versions[-1].version
            known = models.get(create.model)
            if create.spec.mode is not Mode.PUBLISHED and (known is None or steps < known.steps):
                models[create.model] = _Local(create.spec, shard.info.is_open, steps)
        for one in self._published():
            if whole_name(one.spec.name) == one.spec.name:
                models[one.model] = _Local(one.spec, one.open, one.published[-1].version + 1 if one.published else 0)
        return models

    def _activity(self, model: int) -> tuple[float, int]:
        track = self._history.tracks.get(model)
        idle_s = track.idle_s(self._history.sampled_s) if track is not None and track.stepped else WINDOW_S
        return min(idle_s, WINDOW_S), -model

    def _progress(self, model: int, local: _Local) -> pb.ModelProgress:
        spec, trained = local.spec, local.spec.mode is not Mode.PUBLISHED
        progress = pb.ModelProgress(
            model=model,
            name=spec.name,
            steps=local.steps if trained else 0,
            ranks=spec.ranks,
            parameters=spec.parameters,
            open=local.open,
            mode=pb.Mode.Value(spec.mode.name),
        )
        if (load := self._load.models.get(model)) is not None:
            progress.transferred_bytes = load.pushed_bytes + load.returned_bytes + load.pulled_bytes
        if (waits := self._steps.models.get(model)) is not None:
            rank, late = max(waits.ranks.items(), key=lambda item: item[1].late_s)
            progress.late_rank, progress.late_seconds = rank, late.late_s
        if (track := self._history.tracks.get(model)) is not None:
            progress.idle_seconds, progress.stepped = track.idle_s(self._history.sampled_s), track.stepped
            if trained and track.stepped and progress.idle_seconds < WINDOW_S:
                progress.step_rates.extend(track.rates(self._history.sampled_s))
        return progress

    def _uses(self) -> Iterator[pb.ModelUse]:
        """Yield the worker count and the published versions of each model, newest model first."""
        parts: dict[str, list[ModelRecord]] = {}
        for one in self._published():
            if (whole := whole_name(one.spec.name)) != one.spec.name and not holds_state(one.spec.name):
                parts.setdefault(whole, []).append(one)
        models = [one for one in list(self._catalogue()) if not one.holds_version and not one.loading]
        runs = {spec.name: run for run, specs in fragmented_runs(one.spec for one in models).items() for spec in specs}
        kept = {one.model: labels for one, labels, _ in run_labels(self._catalogue())}
        for one in sorted(models, key=lambda one: -one.model):
            versions = _versions(one, parts.get(one.spec.name, []))
            if one.model in kept:
                versions = (pb.VersionSize(version=label.step, bytes=label.size) for label in reversed(kept[one.model]))
            yield pb.ModelUse(
                model=one.model,
                workers=sum(lease.held for lease in one.leases),
                versions=list(islice(versions, VERSIONS_MAX)),
                run=runs.get(one.spec.name, ""),
            )


def _versions(model: ModelRecord, parts: list[ModelRecord]) -> Iterator[pb.VersionSize]:
    """Yield the versions that a subscriber can pull, newest first.

    If a version is split into parts, the version's own record holds only the parts' digests. Its size is then the sum
    of the parts' sizes.
    """
    for at, one in reversed(list(enumerate(model.published))):
        if rests_on(model.published, at) is not None:
            sizes = [each.size for part in parts for each in part.published if each.version == one.version]
            yield pb.VersionSize(version=one.version, bytes=sum(sizes) or one.size)

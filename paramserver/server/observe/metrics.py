"""Builds this node's metrics in the Prometheus text format.

Names follow OpenTelemetry's conventions: the suffix is a base unit, and labels identify the measured object.

The number of series depends on what this node hosts, and is limited by MODELS_MAX and RANK_SERIES_MAX. Clients cannot
increase it beyond those limits. A scrape yields to the event loop after each metric family.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, islice
from typing import TYPE_CHECKING, Any

from paramserver.model.spec import Mode
from paramserver.model.versions import may_be_published
from paramserver.server.catalogue.bootstrap import REPLICAS_MIN
from paramserver.server.catalogue.placement.relevance import nodes_that_matter
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.observe.disk_space import DiskSpace
from paramserver.server.observe.job_status import JobReport
from paramserver.server.observe.lag import STEPS_MS
from paramserver.server.observe.load import Load
from paramserver.server.observe.reads import AGES_MS, DURATIONS_S, UNCONFIRMED, ReadCounts, ReadLabels
from paramserver.server.observe.runs import run_labels
from paramserver.server.observe.steps import RANKS_MAX, StepFigures
from paramserver.server.observe.streams import PARTITION_SERIES_MAX, progress_by_model
from paramserver.server.shard.machine.state import Shard
from paramserver.text import escape
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job_reports import PARTS
from paramserver.wire.offsets import Progress

if TYPE_CHECKING:
    from prometheus_client.core import Metric

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
MODELS_MAX = 100
"""The most models that get their own series. The newest models on this node are chosen."""
RANK_SERIES_MAX = 512
"""The most ranks, over all models, that get their own series. Each adds a few microseconds to a scrape."""
JOB_RANKS_MAX = 8
"""The number of a job's worst ranks that get their own series."""
GAUGES = {
    "memory_bytes_bound": ("memory_limit_bytes", "Current upper limit of this node's memory use."),
    "connections": ("client_connections", "Open client connections."),
    "calls": ("client_calls", "Client calls and streams in progress."),
    "push_streams": ("push_streams", "Streams on which workers push gradients."),
    "pulls": ("pulls", "Pulls in progress."),
}
PEER_GAUGES = {
    "connected": "1 if the given node is connected to this node.",
    "lag_seconds": "Age of the oldest entry that a leader on this node has committed and the given node lacks.",
    "lag_bytes": "Bytes by which the given node lags behind the leaders on this node.",
    "left_behind": "1 if training no longer waits for the given node.",
    "limiting": "1 if training waited for the given node in the last seconds.",
}
OUTCOMES = ("taken", "duplicate", "repeated")


class Metrics:
    """Collects the metrics for a scrape.

    Args:
        status: Returns this node's status.
        counters: Returns the counters. A scrape requests a brief status, which omits them.
        gauges: Returns the gauges, which a brief status also omits.
        shards: Returns the model shards that this node hosts.
        leaderships: How often this node has become each group's leader.
        catalogue: Returns the models in this node's replica of the metadata group (group 0).
        groups: All groups of the cluster, so that alerts can detect a missing group.
        holders: Returns the nodes that have a replica, so that alerts can detect a missing node.
        healing: Returns the state of healing, or an empty string if this node does not lead the metadata group.
        closed: Returns whether this node's replica of the metadata group records that the cluster is closed.
        jobs: Returns the jobs with the given number of their worst ranks, if this node leads the metadata group.

    Raises:
        ImportError: The package prometheus_client is not installed.
    """

    def __init__(
        self,
        *,
        status: Callable[[pb.StatusRequest], Awaitable[pb.NodeStatus]],
        counters: Callable[[], Mapping[str, int]],
        gauges: Callable[[], Mapping[str, float]],
        shards: Callable[[], Iterable[Shard]],
        leaderships: Mapping[int, int],
        load: Load,
        steps: StepFigures,
        disk: DiskSpace,
        catalogue: Callable[[], Iterable[ModelRecord]] = tuple,
        groups: Collection[int] = (),
        holders: Callable[[], Collection[int]] = tuple,
        healing: Callable[[], str] = str,
        closed: Callable[[], bool] = bool,
        jobs: Callable[[int], Sequence[JobReport]] = lambda _: (),
    ) -> None:
        from prometheus_client import ProcessCollector, generate_latest

        self._status = status
        self._counters = counters
        self._gauges = gauges
        self._shards = shards
        self._leaderships = leaderships
        self._load = load
        self._steps = steps
        self._disk = disk
        self._catalogue = catalogue
        self._groups = groups
        self._holders = holders
        self._healing = healing
        self._closed = closed
        self._jobs = jobs
        self._process = ProcessCollector(registry=None)
        self._encode = generate_latest

    async def text(self) -> bytes:
        status = await self._status(pb.StatusRequest(brief=True))
        parts = []
        for family in self._families(status):
            parts.append(self._encode(_One(family)))
            await asyncio.sleep(0)
        return b"".join(parts)

    def _families(self, status: pb.NodeStatus) -> Iterator[Metric]:
        yield from self._process.collect()
        yield from _node(status, self._gauges())
        responding = {status.node, *(peer.node for peer in status.pace.peers if peer.connected)}
        nodes = nodes_that_matter(
            {status.node, *(peer.node for peer in status.pace.peers)}, responding, self._holders()
        )
        yield from _pace(status.pace, nodes)
        yield from _counts(self._counters())
        yield _gauge(
            "cluster_nodes", "Nodes in the cluster, except those that are down and have no replica.", len(nodes)
        )
        yield _gauge("cluster_replicas", "The setting for replicas per group.", status.replicas or REPLICAS_MIN)
        text = "1 for the state of healing, on the metadata group's leader: off, idle, waiting or repairing."
        yield _gauge("healing", text, {state: 1} if (state := self._healing()) else {}, ["state"])
        text = "1 while workers wait for a restore, on the nodes of the metadata group."
        yield _gauge("cluster_closed", text, self._closed())
        yield from _groups(status.groups, self._leaderships, self._groups)
        yield from self._models()
        yield from _reads(self._load.reads.totals)
        yield from _tables(status.groups)
        yield _free_ranks(self._catalogue())
        yield from _jobs(self._jobs(JOB_RANKS_MAX))
        yield from _rounds(self._catalogue())
        yield from _runs(self._catalogue())
        yield from self._disk_space(status)
        yield _histogram(
            "commit_duration_seconds",
            "Time from when a leader on this node proposes an update until it is committed and applied.",
            self._steps.commits(),
            self._steps.commits_s,
        )

    def _models(self) -> Iterator[Metric]:
        """Yield the per-model metrics, labelled with the model's name.

        The name is a sufficient label, because no two models have the same name at the same time.
        """
        names: dict[int, str] = {}
        streams: dict[tuple[str, str], int] = {}
        steps: dict[str, int] = {}
        for shard in sorted(self._shards(), key=lambda shard: shard.info.create.model, reverse=True):
            create = shard.info.create
            name, done = create.spec.name, shard.block_versions[-1].version
            if create.spec.mode is Mode.PUBLISHED and not may_be_published(name):
                # Each published version is stored in an internal model such as this one. Skip it, because the number of
                # series would otherwise grow with every version.
                continue
            if create.model in names or len(names) < MODELS_MAX:
                names[create.model] = name
                steps[name] = min(steps.get(name, done), done)
                if (count := self._load.push_streams[create.model]) > 0:
                    streams[name, create.spec.mode.name.lower()] = count
        yield _counter("model_steps", "Steps that this node's replicas of the model have completed.", ["model"], steps)
        text = "Streams on which workers push to the model. In mode `rounds` they can be idle for hours."
        yield _gauge("model_push_streams", text, streams, ["model", "mode"])
        sizes: Counter[tuple[str, str]] = Counter()
        late: Counter[tuple[str, str]] = Counter()
        last: Counter[tuple[str, str]] = Counter()
        for model, name in names.items():
            if (load := self._load.models.get(model)) is not None:
                sizes[name, "pushed"] += load.pushed_bytes
                sizes[name, "returned"] += load.returned_bytes
                sizes[name, "pulled"] += load.pulled_bytes
            waits = self._steps.models.get(model)
            if waits is not None and len(late) + len(waits.ranks) <= RANK_SERIES_MAX:
                for number, of in waits.ranks.items():
                    rank = str(number) if number < RANKS_MAX else f"{RANKS_MAX}+"
                    late[name, rank] += of.late_s  # type: ignore[assignment]
                    last[name, rank] += of.last
        text = "Bytes of gradients pushed, of weights returned in response, and of weights pulled."
        yield _counter("model_transferred_bytes", text, ["model", "direction"], sizes)
        text = "Total time by which this rank's gradients arrived after the first rank's."
        yield _counter("rank_late_seconds", text, ["model", "rank"], late)
        text = "Steps in which this rank's gradient arrived last."
        yield _counter("rank_last", text, ["model", "rank"], last)
        yield from self._staleness(names)
        yield from _streams(progress_by_model(self._shards(), names))

    def _staleness(self, names: Mapping[int, str]) -> Iterator[Metric]:
        from prometheus_client.core import SummaryMetricFamily

        text = "Updates by other ranks between this rank's read of the weights and its push."
        missed = SummaryMetricFamily("paramserver_rank_staleness", text, labels=["model", "rank"])
        lags: dict[tuple[str, str], int] = {}
        for shard in self._shards():
            create = shard.info.create
            if not create.spec.mode.asynchronous or create.model not in names or shard.info.index_of(0) is None:
                continue
            clocks = shard.block_versions[0].clocks
            ranks = [rank for rank, clock in enumerate(clocks) if clock or create.spec.mode is Mode.SSP]
            for rank in ranks[: RANK_SERIES_MAX - len(lags)]:
                labels = names[create.model], str(rank)
                if labels not in lags and (pushes := self._steps.staleness.get(create.model, {}).get(rank)):
                    missed.add_metric(labels, *pushes)
                lags[labels] = max(clocks) - clocks[rank]
        yield missed
        text = "Steps by which this rank is behind the fastest rank of an asynchronous model."
        yield _gauge("rank_lag_steps", text, lags, ["model", "rank"])

    def _disk_space(self, status: pb.NodeStatus) -> Iterator[Metric]:
        space = self._disk.seen
        if space is not None:
            yield _gauge("disk_size_bytes", "Size of the data directory's file system.", space.size)
            yield _gauge("disk_free_bytes", "Free space on the data directory's file system.", space.free)
            yield _gauge("log_size_bytes", "Size of the write-ahead log on disk.", space.log)
            yield _gauge("snapshots_size_bytes", "Size of the snapshots on disk.", space.snapshots)
        yield _gauge("disk_full", "1 if leaders on this node reject writes because the disk is full.", status.disk_full)


def _node(status: pb.NodeStatus, gauges: Mapping[str, float]) -> Iterator[Metric]:
    from prometheus_client.core import InfoMetricFamily

    about = {
        "service_name": "paramserver",
        "service_namespace": status.cluster.hex(),
        "service_instance_id": str(status.node),
        "service_version": status.version,
    }
    yield InfoMetricFamily("target", "Identity of this node as OpenTelemetry resource attributes.", about)
    text = "1 if this node is a cluster member, 0 if it awaits admission or was removed."
    yield _gauge("serving", text, status.state == "serving")
    yield _gauge("alarms", "Active alarms. `paramserver status` prints them.", len(status.alarms))
    yield _gauge("groups_suspended", "Groups that reject writes here because replicas diverged.", len(status.suspended))
    for key, (name, text) in GAUGES.items():
        if key in gauges:
            yield _gauge(name, text, gauges[key])


def _pace(pace: pb.NodePace, nodes: Collection[int]) -> Iterator[Metric]:
    yield _gauge("disk_busy_ratio", "Share of the last seconds in which log writes were pending.", pace.disk_busy)
    yield _gauge("disk_stalled", "1 if log writes have not completed for several seconds.", pace.disk_stalled)
    text = "1 for this node's current verdict. The labels give its state, and the cause if the node is slow or unfit."
    yield _gauge("node_verdict", text, {(pace.verdict.state, pace.verdict.cause): 1}, ["state", "cause"])
    peers = [peer for peer in pace.peers if peer.node in nodes]
    for name, text in PEER_GAUGES.items():
        yield _gauge(f"peer_{name}", text, {str(one.node): getattr(one, name) for one in peers}, ["node"])


def _counts(counters: Mapping[str, int]) -> Iterator[Metric]:
    refused: Counter[str] = Counter()
    for key, count in counters.items():
        for prefix in ("pushes_refused_", "refused_"):
            if key.startswith(prefix):
                refused[key.removeprefix(prefix)] += count
                break
    yield _counter("refusals", "Rejected calls and pushes.", ["reason"], refused)
    pushes = {outcome: counters.get(f"pushes_{outcome}", 0) for outcome in OUTCOMES}
    yield _counter("pushes", "Gradient blocks received, by outcome.", ["outcome"], pushes)
    dropped = sum(count for key, count in counters.items() if key.startswith(("messages_dropped_", "peers_dropped_")))
    yield _counter("node_messages_dropped", "Messages between nodes that were dropped.", [], {(): dropped})
    yield _counter("log_syncs", "Syncs of the write-ahead log to disk.", [], {(): counters.get("wal_syncs", 0)})
    yield _counter(
        "replicas_rebuilt",
        "Replicas rebuilt because their state diverged.",
        [],
        {(): counters.get("replicas_rebuilt", 0)},
    )
    bounds = [(str(step / 1000), float(counters.get(f"loop_lag_le_{step}_ms", 0))) for step in STEPS_MS]
    bounds.append(("+Inf", float(counters.get("loop_lag_samples", 0))))
    text = "Delay of the event loop, which handles votes and heartbeats."
    yield _histogram("loop_lag_seconds", text, bounds, counters.get("loop_lag_total_ms", 0) / 1000)


def _reads(totals: Mapping[ReadLabels, ReadCounts]) -> Iterator[Metric]:
    reads = {labels: counts.copy() for labels, counts in totals.items()}  # Reads continue between the families.
    names = ReadLabels._fields
    served = {labels: sum(counts.durations) for labels, counts in reads.items()}
    yield _counter("reads", "Lookups and pulls that this node served.", names, served)
    durations = {labels: (counts.durations, counts.seconds) for labels, counts in reads.items()}
    text = "Time from the arrival of a lookup or pull until its response begins."
    yield _histograms("read_duration_seconds", text, names, DURATIONS_S, durations)
    ages = {labels: (counts.ages, counts.age_ms / 1000) for labels, counts in reads.items() if any(counts.ages)}
    text = "Upper limit on the age of the state that a linearizable or bounded read returned."
    yield _histograms("read_staleness_seconds", text, names, [limit / 1000 for limit in AGES_MS], ages)
    rejected = {(*labels, why): count for labels, counts in reads.items() for why, count in counts.rejections.items()}
    yield _counter("read_rejections", "Lookups and pulls that this node rejected.", [*names, "reason"], rejected)
    # Every model that is read gets a series, even with 0. Otherwise, Prometheus would miss the first increase.
    unconfirmed: Counter[tuple[str, str]] = Counter()
    for labels, count in served.items():
        unconfirmed[labels.model, labels.kind] += count if labels.consistency == UNCONFIRMED else 0
    text = "Reads that returned a state of unknown age, because no replica could confirm that it was current."
    yield _counter("unconfirmed_reads", text, ["model", "kind"], unconfirmed)


def _streams(models: Mapping[str, Progress]) -> Iterator[Metric]:
    offsets, lags = {}, {}
    partitions = [(name, one) for name, progress in models.items() for one in progress.offsets]
    partitions.sort(key=lambda pair: not models[pair[0]].lag(pair[1]))  # The alerts need those that lag.
    for name, partition in islice(partitions, PARTITION_SERIES_MAX):
        labels = name, escape(partition, None)  # Partitions that look the same once escaped share one series.
        offsets[labels], lags[labels] = models[name].offsets[partition], models[name].lag(partition)
    names = ["model", "partition"]
    yield _gauge("stream_offset", "The offset up to which the model has trained on this partition.", offsets, names)
    yield _gauge("stream_lag", "How far the partition extended beyond that offset at the last push.", lags, names)
    skipped = {name: progress.skipped for name, progress in models.items()}
    yield _counter("stream_skipped_batches", "Batches of the model's stream that were skipped.", ["model"], skipped)
    follows = {name: progress.follows for name, progress in models.items()}
    yield _gauge("stream_following", "1 if the stream's workers run with follow=True.", follows, ["model"])


def _tables(groups: Iterable[pb.GroupState]) -> Iterator[Metric]:
    parts = {(one.model_name, one.table, str(state.group)): one for state in groups for one in reversed(state.tables)}
    labels = ["model", "table", "group"]

    def of(field: str) -> dict[Any, float]:
        return {key: getattr(one, field) for key, one in parts.items()}

    yield _gauge("table_rows", "Rows in this group's part of the table.", of("rows"), labels)
    yield _gauge("table_memory_bytes", "Memory that this replica uses for the part.", of("memory_bytes"), labels)
    yield _gauge(
        "table_full", "1 if this group's part is full, and has failed a step or dropped new keys.", of("full"), labels
    )
    limits = {key[:2]: one.max_rows for key, one in parts.items()}
    yield _gauge("table_max_rows", "The max_rows of the whole table.", limits, labels[:2])
    yield _counter("table_admissions", "Rows that were created or loaded.", labels, of("admitted"))
    yield _counter("table_evictions", "Rows that expired.", labels, of("evicted"))
    causes = {"full": "rejected", "admit_after": "filtered"}
    dropped = {(*key, cause): count for cause, field in causes.items() for key, count in of(field).items()}
    yield _counter("table_dropped_gradients", "Gradients dropped for keys without a row.", [*labels, "reason"], dropped)


def _runs(models: Iterable[ModelRecord]) -> Iterator[Metric]:
    runs = list(islice(run_labels(models), MODELS_MAX))
    kept = {model.spec.name: labels for model, labels, _ in runs}
    steps = {name: labels[-1].step for name, labels in kept.items()}
    yield _gauge("run_step", "The step of the run's newest durable version.", steps, ["model"])
    times = {name: labels[-1].time for name, labels in kept.items() if labels[-1].time}
    yield _gauge("run_version_timestamp_seconds", "When the run stored its newest version.", times, ["model"])
    counts = {model.spec.name: count for model, _, count in runs}
    yield _gauge("run_versions", "Versions that the run keeps.", counts, ["model"])
    active = {model.spec.name: model.leases[0].held for model, _, _ in runs}
    yield _gauge("run_active", "1 if a job holds the run's lease.", active, ["model"])


def _free_ranks(models: Iterable[ModelRecord]) -> Metric:
    trained = sorted((one for one in models if one.spec.mode is not Mode.PUBLISHED), key=lambda one: one.model)
    free = {one.spec.name: sum(not lease.held for lease in one.leases) for one in trained[-MODELS_MAX:]}
    return _gauge("model_free_ranks", "Ranks of the model that no worker holds.", free, ["model"])


def _jobs(jobs: Sequence[JobReport]) -> Iterator[Metric]:
    parts = {(job.name, part): getattr(job.times, part) for job in jobs if job.times for part in PARTS}
    text = "Mean duration of this part of the recent steps. The parts add up to the step."
    yield _gauge("job_step_seconds", text, parts, ["model", "part"])
    yield _gauge("job_workers", "Ranks that a worker holds.", {job.name: job.workers for job in jobs}, ["model"])
    yield _gauge("job_ranks", "Ranks of the model.", {job.name: job.rank_count for job in jobs}, ["model"])
    text = "How long a rank has waited for its step, if that is unusually long. Otherwise 0."
    yield _gauge("job_stuck_seconds", text, {job.name: job.stuck_s for job in jobs}, ["model"])
    waited = {(job.name, str(row.rank)): row.waited_share for job in jobs for row in job.ranks if row.times}
    text = "Share of the recent steps' time in which the other ranks waited for this one, for the worst ranks."
    yield _gauge("job_rank_waited_ratio", text, waited, ["model", "rank"])
    scalars = {(job.name, one.name): one.value for job in jobs for one in job.scalars}
    text = "Latest value of a scalar that the pushes carry, as the mean over the ranks."
    yield _gauge("job_scalar", text, scalars, ["model", "name"])


def _rounds(models: Iterable[ModelRecord]) -> Iterator[Metric]:
    newest = sorted((model for model in models if model.rounds), key=lambda model: model.model)[-MODELS_MAX:]
    latest = {model.spec.name: model.rounds[-1] for model in newest}
    begun = {name: one.round + 1 for name, one in latest.items()}
    yield _counter("model_rounds", "Rounds started.", ["model"], begun)
    members = {name: len(one.members) for name, one in latest.items()}
    yield _gauge("round_members", "Workers in the latest round.", members, ["model"])
    late = [(name, str(rank)) for name, one in latest.items() for rank in one.late][:RANK_SERIES_MAX]
    text = "1 if the latest round started without this worker because it was not ready."
    yield _gauge("round_late", text, dict.fromkeys(late, 1), ["model", "rank"])


def _groups(groups: Iterable[pb.GroupState], leaderships: Mapping[int, int], every: Iterable[int]) -> Iterator[Metric]:
    leads = dict.fromkeys(map(str, every), False)
    known, applied, replicas = {}, {}, {}
    terms, sizes, entries, voters = {}, {}, {}, {}
    for state in groups:
        group = str(state.group)
        leads[group] = state.role == "leader" and state.serving
        known[group] = state.leader_node != 0 and not state.problem
        terms[group] = state.term
        sizes[group] = state.state_bytes
        entries[group] = max(0, state.last_index - state.first_index + 1)
        applied[group] = max(0, state.commit_index - state.applied_index)
        if state.role == "leader":
            voters[group] = sum(member.role in (pb.VOTER, pb.INCOMING) for member in state.members)
            for member in state.members:
                replicas[group, str(member.node)] = max(0, state.last_index - member.match_index)
    yield _gauge("group_leading", "1 if this node is the group's active leader.", leads, ["group"])
    yield _gauge("group_led", "1 if this node's replica is running and knows a leader.", known, ["group"])
    yield _gauge("group_voters", "Voting replicas of a group that this node leads.", voters, ["group"])
    yield _gauge("group_term", "The group's Raft term or Paxos ballot.", terms, ["group"])
    yield _gauge("group_state_bytes", "Memory used by the replica's state.", sizes, ["group"])
    yield _gauge("group_log_entries", "Log entries not yet compacted into a snapshot.", entries, ["group"])
    yield _gauge("group_unapplied_entries", "Committed entries not yet applied on this node.", applied, ["group"])
    text = "Log entries by which the replica on the given node lags behind this leader."
    yield _gauge("replica_lag_entries", text, replicas, ["group", "node"])
    changes = {str(group): count for group, count in leaderships.items()}
    text = "Times this node became the group's leader. Sum over nodes to count leader changes."
    yield _counter("group_leader_changes", text, ["group"], changes)


# --- metric families


class _One:
    """A Prometheus registry that contains a single metric family."""

    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterable[Metric]:
        return (self._family,)


def _labels(key: Any) -> tuple[str, ...]:
    """Return the label values of a key. They may hold users' text, which Prometheus's format would not escape."""
    return tuple(escape(value, None) for value in (key if isinstance(key, tuple) else (key,)))


def _gauge(name: str, text: str, values: float | Mapping[Any, float], labels: Iterable[str] = ()) -> Metric:
    from prometheus_client.core import GaugeMetricFamily

    family = GaugeMetricFamily(f"paramserver_{name}", text, labels=list(labels))
    for key, value in values.items() if isinstance(values, Mapping) else [((), values)]:
        family.add_metric(_labels(key), float(value))
    return family


def _counter(name: str, text: str, labels: Iterable[str], values: Mapping[Any, float]) -> Metric:
    from prometheus_client.core import CounterMetricFamily

    family = CounterMetricFamily(f"paramserver_{name}", text, labels=list(labels))
    for key, value in values.items():
        family.add_metric(_labels(key), float(value))
    return family


def _histogram(name: str, text: str, buckets: list[tuple[str, float]], total: float) -> Metric:
    from prometheus_client.core import HistogramMetricFamily

    return HistogramMetricFamily(f"paramserver_{name}", text, buckets=buckets, sum_value=total)


def _histograms(
    name: str, text: str, labels: Iterable[str], limits: Sequence[float], values: Mapping[Any, tuple[list[int], float]]
) -> Metric:
    """Return a histogram with labels. Each value consists of the count per bucket and the sum of all observations."""
    from prometheus_client.core import HistogramMetricFamily

    family = HistogramMetricFamily(f"paramserver_{name}", text, labels=list(labels))
    bounds = [*map(str, limits), "+Inf"]
    for key, (counts, total) in values.items():
        family.add_metric(_labels(key), list(zip(bounds, accumulate(counts), strict=True)), total)
    return family

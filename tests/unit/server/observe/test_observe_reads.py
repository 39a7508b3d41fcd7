"""The counters of lookups and pulls, and the metrics that a server exports for them."""

import asyncio
import json
from dataclasses import asdict

import pytest
from prometheus_client.parser import text_string_to_metric_families

from paramserver.cli import reads as shown
from paramserver.common.errors import Reason
from paramserver.server.observe.load import Load
from paramserver.server.observe.node_status import read_node
from paramserver.server.observe.read_summary import to_messages
from paramserver.server.observe.reads import LABELS_MAX, WINDOW_S, Reads, read_labels
from paramserver.server.observe.steps import StepFigures
from paramserver.v1 import paramserver_pb2 as pb
from tests.unit.server.observe.metrics_helpers import Clock, metrics

LOOKUP = read_labels("m", "lookup", linearizable=True)


def scrape(load):
    text = asyncio.run(metrics([], load, StepFigures(Clock())).text()).decode()
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]

    def values(name, **labels):
        return [
            one.value for one in samples if one.name == f"paramserver_{name}" and labels.items() <= one.labels.items()
        ]

    return values


def test_reads_are_exported_by_model_and_consistency():
    load = Load()
    for seconds in 0.0004, 0.0004, 7:
        load.reads.served(LOOKUP, seconds, 2)
    load.reads.served(read_labels("m", "lookup", bounded=True), 0.0001, 400)
    load.reads.rejected(LOOKUP, Reason.BUSY)
    values = scrape(load)
    assert values("reads_total", model="m", kind="lookup", consistency="linearizable") == [3]
    buckets = [values("read_duration_seconds_bucket", le=limit) for limit in ("0.00025", "0.0005", "5.0", "+Inf")]
    assert buckets == [[0, 1], [2, 1], [2, 1], [3, 1]]
    assert values("read_staleness_seconds_sum") == pytest.approx([0.006, 0.4])
    assert values("read_rejections_total", reason="busy", consistency="linearizable") == [1]
    assert values("unconfirmed_reads_total", model="m") == [0]


def test_an_unconfirmed_read_is_counted_and_reports_no_age():
    """A read that asked for no confirmation, as a worker's does, must not look like the loss of a majority."""
    load = Load()
    load.reads.served(read_labels("m", "pull", unconfirmed=True), 0.001, None)
    load.reads.served(read_labels("m", "pull"), 0.001, None)
    values = scrape(load)
    assert values("unconfirmed_reads_total", model="m", kind="pull") == [1]
    assert values("read_staleness_seconds_count") == []


def test_published_versions_share_the_labels_of_their_name():
    assert read_labels("w@7-delta", "pull", exact=True) == ("w", "pull", "version")
    assert [read_labels(name, "pull").model for name in ("w@part2@7", "w@7+", "me@home")] == ["w", "w", "me@home"]


def test_recent_reads_cover_only_the_window():
    reads, other = Reads(), read_labels("other", "lookup")
    reads.served(other, 0.001, None)
    for second in range(2 * WINDOW_S):
        reads.served(LOOKUP, 0.001, 0)
        reads.rejected(LOOKUP, Reason.BUSY)
        reads.sample(second)
    seconds, recent = reads.recent()
    assert (seconds, list(recent)) == (WINDOW_S, [LOOKUP])
    assert (sum(recent[LOOKUP].durations), recent[LOOKUP].rejections) == (WINDOW_S, {"busy": WINDOW_S})


def test_idle_models_lose_their_counters_before_a_busy_one():
    reads = Reads()
    for number in range(2 * LABELS_MAX):
        reads.served(LOOKUP, 0.001, 0)
        reads.served(read_labels(f"short-{number}", "pull"), 0.001, None)
        reads.sample(number)
    assert len(reads.totals) == LABELS_MAX
    assert sum(reads.totals[LOOKUP].durations) == 2 * LABELS_MAX


def node_with(*served):
    """Return the status of a node that has served these (labels, seconds, age) within ten seconds."""
    reads = Reads()
    reads.sample(0)
    for one in served:
        reads.served(*one)
    reads.sample(10)
    return read_node(pb.NodeStatus(reads=to_messages(reads)))


def test_status_computes_percentiles_over_all_nodes():
    """One node serves only slow lookups. They are 2% of all, so they set the p99 but not the median."""
    fast, slow = node_with(*[(LOOKUP, 0.0004, 1)] * 980), node_with(*[(LOOKUP, 0.04, 70)] * 20)
    assert " ".join(shown.lines([fast, slow])[-1].split()) == "m lookup linearizable 100 0 <0.5 ms <50 ms <100 ms"


def test_status_shows_unconfirmed_and_very_slow_reads():
    node = node_with((read_labels("m", "pull", unconfirmed=True), 20, None))
    assert " ".join(shown.lines([node])[-1].split()) == "m pull unconfirmed 0.1 0 >5 s >5 s UNKNOWN"
    json.dumps(asdict(node), allow_nan=False)

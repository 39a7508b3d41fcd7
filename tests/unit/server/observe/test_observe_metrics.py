"""A node's Prometheus metrics: values, cardinality limits and the cost of a scrape."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest

from paramserver.consensus.runtime.interface import Committed, Refused
from paramserver.model.spec import Mode
from paramserver.server.observe.load import MODELS_MAX as LOADS_MAX
from paramserver.server.observe.load import Load
from paramserver.server.observe.metrics import MODELS_MAX, RANK_SERIES_MAX
from paramserver.server.observe.steps import RANKS_MAX, StepFigures
from tests.unit.server.observe.metrics_helpers import Clock, asynchronous_shard, full_scrape, metrics, shard


def text_of(*args: Any) -> str:
    return asyncio.run(metrics(*args).text()).decode()


def test_group_without_a_local_replica_has_a_leadership_series() -> None:
    """The series must exist so that the loss of all the group's replicas raises an alert."""
    assert 'paramserver_group_leading{group="0"} 0.0' in full_scrape()


def test_waiting_time_is_attributed_to_the_straggler() -> None:
    """Rank 1 is 0.5 s late in each of three steps. It is reported as 1.5 s late in total, and as last three times."""
    clock = Clock()
    steps = StepFigures(clock)
    for _ in range(3):
        steps.contributed(7, 0, first=True, last=False)
        clock.now_s += 0.5
        steps.contributed(7, 1, first=False, last=True)
    text = text_of([shard(7, "mine", 3)], Load(), steps)
    assert 'paramserver_rank_late_seconds_total{model="mine",rank="0"} 0.0' in text
    assert 'paramserver_rank_late_seconds_total{model="mine",rank="1"} 1.5' in text
    assert 'paramserver_rank_last_total{model="mine",rank="1"} 3.0' in text
    assert 'paramserver_model_steps_total{model="mine"} 3.0' in text


def test_staleness_is_reported_for_each_rank_that_has_pushed() -> None:
    """Rank 2 pushes with staleness 4 and 1, and rank 1 never pushes. The metrics give rank 2's count, sum and lag,
    and omit rank 1.
    """
    steps = StepFigures(Clock())
    for staleness in (4, 1):
        steps.applied_late(7, 2, staleness)
    text = text_of([asynchronous_shard(7, "mine", (5, 0, 2))], Load(), steps)
    assert 'paramserver_rank_staleness_count{model="mine",rank="2"} 2.0' in text
    assert 'paramserver_rank_staleness_sum{model="mine",rank="2"} 5.0' in text
    assert 'paramserver_rank_lag_steps{model="mine",rank="2"} 3.0' in text
    assert 'rank="1"' not in text


def test_push_streams_are_labeled_with_the_training_mode() -> None:
    """Workers that train in rounds may be silent for hours. The label lets alerts distinguish that from a stall."""
    load = Load()
    load.push_streams.update({1: 2, 2: 3})
    shards = [shard(1, "steps"), shard(2, "rounds", mode=Mode.ROUNDS), shard(3, "idle")]
    series = re.findall(r"model_push_streams({.*} .*)", text_of(shards, load, StepFigures(Clock())))
    assert sorted(series) == ['{mode="fixed",model="steps"} 2.0', '{mode="rounds",model="rounds"} 3.0']


def test_only_committed_proposals_are_timed() -> None:
    """One proposal commits after 20 ms and one is rejected. The latency histogram counts only the first."""
    clock, outcomes = Clock(), []
    steps = StepFigures(clock)
    done = steps.proposed(outcomes.append)
    rejected = steps.proposed(outcomes.append)
    clock.now_s += 0.02
    done(Committed(1, 1, None))
    rejected(Refused(0, 1))
    assert len(outcomes) == 2
    bounds = dict(steps.commits())
    assert (bounds["0.01"], bounds["0.025"], bounds["+Inf"]) == (0, 1, 1)
    assert steps.commits_s == clock.now_s - 100.0


def test_series_count_is_limited_for_many_models_and_ranks() -> None:
    """Per-model and per-rank series stop at their limits, while the group's total still counts all traffic."""
    steps, load = StepFigures(Clock()), Load()
    shards = [shard(model, f"model-{model}") for model in range(5 * LOADS_MAX)]
    for model in range(5 * LOADS_MAX):
        load.stream(1, model).pushed(10)
        for rank in range(RANKS_MAX + 10):
            steps.contributed(model, rank, first=rank == 0, last=False)
    assert load.of(1).pushed_bytes == 50 * LOADS_MAX, "the group's total must include every model"
    text = text_of(shards, load, steps)
    assert text.count("paramserver_model_steps_total{") == MODELS_MAX
    models_with_rank_series = RANK_SERIES_MAX // (RANKS_MAX + 1)
    assert text.count("paramserver_rank_last_total{") == models_with_rank_series * (RANKS_MAX + 1)
    assert text.count(f'rank="{RANKS_MAX}+"') == 2 * models_with_rank_series
    assert "rejected_model" not in text
    assert 'paramserver_refusals_total{reason="busy"} 3.0' in text


def test_published_versions_have_no_series_of_their_own() -> None:
    names = ("run", "run@part1", "run@7", "run@7+", "run@8-delta")
    shards = [shard(model, name, mode=Mode.PUBLISHED) for model, name in enumerate(names)]
    text = text_of([*shards, shard(9, "me@home")], Load(), StepFigures(Clock()))
    assert re.findall(r'steps_total{model="(.*)"}', text) == ["me@home", "run@part1", "run"]


def test_names_are_escaped() -> None:
    text = text_of([shard(1, 'a"b\nc\\d')], Load(), StepFigures(Clock()))
    assert r'model="a\"b\\x0ac\\d"' in text


def test_scrape_yields_to_the_event_loop_between_metric_families(monkeypatch: pytest.MonkeyPatch) -> None:
    """With the maximum number of models, each family is encoded in its own loop iteration and has a limited size."""
    load, steps = Load(), StepFigures(Clock())
    shards = [shard(model, f"model-{model}") for model in range(MODELS_MAX)]
    for model in range(MODELS_MAX):
        load.stream(1, model).pushed(10)
        for rank in range(5):
            steps.contributed(model, rank, first=rank == 0, last=rank == 4)
    it = metrics(shards, load, steps)
    turns = 0
    parts: list[tuple[int, int]] = []
    encode = it._encode

    def encoded(family: Any) -> bytes:
        text: bytes = encode(family)
        parts.append((turns, text.count(b"\n")))
        return text

    monkeypatch.setattr(it, "_encode", encoded)

    async def run() -> None:
        nonlocal turns
        scrape = asyncio.create_task(it.text())
        while not scrape.done():
            turns += 1
            await asyncio.sleep(0)
        await scrape

    asyncio.run(run())
    assert len({turn for turn, _ in parts}) == len(parts) > 20, "the scrape must yield between metric families"
    assert max(lines for _, lines in parts) < 2 * RANK_SERIES_MAX


def test_round_metrics_report_late_ranks_of_the_latest_round() -> None:
    assert re.findall(r"^paramserver_(\w*round.*)", full_scrape(), re.MULTILINE) == [
        'model_rounds_total{model="mine"} 5.0',
        'round_members{model="mine"} 2.0',
        'round_late{model="mine",rank="1"} 1.0',
    ]


def test_free_ranks_are_reported_for_models_that_workers_train() -> None:
    assert re.findall(r"^paramserver_model_free_ranks(.*)", full_scrape(), re.MULTILINE) == ['{model="mine"} 1.0']

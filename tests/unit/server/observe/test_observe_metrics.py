"""The series of a node, without a node: how many there can be, what they cost, whom steps wait for."""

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
from tests.unit.server.observe.metrics_helpers import Clock, asynchronous_shard, everything, metrics, shard


def text_of(*args: Any) -> str:
    return asyncio.run(metrics(*args).text()).decode()


def test_a_group_without_a_replica_here_has_a_series_so_that_its_loss_raises_an_alert() -> None:
    assert 'paramserver_group_leading{group="0"} 0.0' in everything()


def test_steps_wait_for_the_late_rank() -> None:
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
    steps = StepFigures(Clock())
    for staleness in (4, 1):
        steps.applied_late(7, 2, staleness)
    text = text_of([asynchronous_shard(7, "mine", (5, 0, 2))], Load(), steps)
    assert 'paramserver_rank_staleness_count{model="mine",rank="2"} 2.0' in text
    assert 'paramserver_rank_staleness_sum{model="mine",rank="2"} 5.0' in text
    assert 'paramserver_rank_lag_steps{model="mine",rank="2"} 3.0' in text
    assert 'rank="1"' not in text


def test_streams_of_rounds_are_told_apart() -> None:
    """Their members are silent while they work, for hours: no sign that training stands."""
    load = Load()
    load.push_streams.update({1: 2, 2: 3})
    shards = [shard(1, "steps"), shard(2, "rounds", mode=Mode.ROUNDS), shard(3, "idle")]
    found = re.findall(r"model_push_streams({.*} .*)", text_of(shards, load, StepFigures(Clock())))
    assert sorted(found) == ['{mode="fixed",model="steps"} 2.0', '{mode="rounds",model="rounds"} 3.0']


def test_commits_are_timed_and_refusals_are_not() -> None:
    clock, outcomes = Clock(), []
    steps = StepFigures(clock)
    done = steps.proposed(outcomes.append)
    refused = steps.proposed(outcomes.append)
    clock.now_s += 0.02
    done(Committed(1, 1, None))
    refused(Refused(0, 1))
    assert len(outcomes) == 2
    bounds = dict(steps.commits())
    assert (bounds["0.01"], bounds["0.025"], bounds["+Inf"]) == (0, 1, 1)
    assert steps.commits_s == clock.now_s - 100.0


def test_series_are_bounded_whatever_clients_do() -> None:
    steps, load = StepFigures(Clock()), Load()
    shards = [shard(model, f"model-{model}") for model in range(5 * LOADS_MAX)]
    for model in range(5 * LOADS_MAX):
        load.stream(1, model).pushed(10)
        for rank in range(RANKS_MAX + 10):
            steps.contributed(model, rank, first=rank == 0, last=False)
    assert load.of(1).pushed_bytes == 50 * LOADS_MAX, "the group counts all of it"
    text = text_of(shards, load, steps)
    assert text.count("paramserver_model_steps_total{") == MODELS_MAX
    whole = RANK_SERIES_MAX // (RANKS_MAX + 1)
    assert text.count("paramserver_rank_last_total{") == whole * (RANKS_MAX + 1)
    assert text.count(f'rank="{RANKS_MAX}+"') == 2 * whole
    assert "rejected_model" not in text
    assert 'paramserver_refusals_total{reason="busy"} 3.0' in text


def test_published_versions_have_no_series_of_their_own() -> None:
    names = ("run", "run@part1", "run@7", "run@7+", "run@8-delta")
    shards = [shard(model, name, mode=Mode.PUBLISHED) for model, name in enumerate(names)]
    text = text_of([*shards, shard(9, "me@home")], Load(), StepFigures(Clock()))
    assert re.findall(r'steps_total{model="(.*)"}', text) == ["me@home", "run@part1", "run"]


def test_names_are_escaped() -> None:
    text = text_of([shard(1, 'a"b\nc\\d')], Load(), StepFigures(Clock()))
    assert 'model="a\\"b\\nc\\\\d"' in text


def test_a_scrape_lets_the_event_loop_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """With as many models as have series, no part of a scrape is long, and others have a turn between two of them."""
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
    assert len({turn for turn, _ in parts}) == len(parts) > 20, "each family has a turn of its own"
    assert max(lines for _, lines in parts) < 2 * RANK_SERIES_MAX


def test_the_latest_round_names_who_was_late() -> None:
    assert re.findall(r"^paramserver_(\w*round.*)", everything(), re.MULTILINE) == [
        'model_rounds_total{model="mine"} 5.0',
        'round_members{model="mine"} 2.0',
        'round_late{model="mine",rank="1"} 1.0',
    ]

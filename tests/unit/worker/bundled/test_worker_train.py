"""Tests the reference training loop on the fake cluster, which applies plain SGD regardless of the optimizer."""

from __future__ import annotations

import functools
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from paramserver import errors
from paramserver.numerics.optimizers import OPTIMIZERS, Adam, Momentum, Sgd
from paramserver.worker.api.client.client import connect
from paramserver.worker.bundled.data.augment import Augmentation
from paramserver.worker.bundled.training import train as loop
from paramserver.worker.bundled.training.config import TrainConfig, parse_optimizer
from paramserver.worker.bundled.training.events import (
    Connected,
    DataLoaded,
    Ended,
    Event,
    Resumed,
    Started,
    StepDone,
    Waiting,
)
from paramserver.worker.bundled.training.mlp import Mlp
from paramserver.worker.bundled.training.train import TrainResult, train
from tests.unit.skipping import Clock
from tests.unit.worker.fake import FakeCluster, FakeNetwork
from tests.unit.worker.idx_files import write


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake = FakeCluster()

    def on_fake(servers: str, **options: Any) -> Any:
        network: Any = functools.partial(FakeNetwork, fake)
        return connect(list(fake.addresses.values()), network=network, **options)

    monkeypatch.setattr(loop, "connect", on_fake)
    monkeypatch.setattr(loop, "keep_memory", lambda: "")
    return fake


@pytest.fixture
def training_time(client_time: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives the training loop the virtual clock, so that it reports only the waits that the test causes."""
    monkeypatch.setattr(loop, "time", SimpleNamespace(monotonic=client_time))


def config(directory: Path, **options: Any) -> TrainConfig:
    settings = {"steps": 60, "device": "numpy", "optimizer": Sgd(0.5), "evaluate_every": 20, **options}
    rank = settings.get("rank", 0)
    return TrainConfig(servers="127.0.0.1:1", session_file=directory / f"{rank}.session", **settings)


def events_of(kind: type, events: list[Event]) -> list[Any]:
    return [event for event in events if isinstance(event, kind)]


def test_pace_sleeps_once_per_step(cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    monkeypatch.setattr(loop, "time", SimpleNamespace(monotonic=time.monotonic, sleep=waits.append))
    assert train(config(tmp_path, steps=3, pace_ms=250)).step == 3
    assert waits == [0.25] * 3


def test_two_ranks_learn_and_finish_bit_identical(cluster: FakeCluster, tmp_path: Path) -> None:
    """Two ranks train for 60 steps and reach the same digest with over 85% accuracy. Their events arrive in order."""
    results: dict[int, TrainResult] = {}
    events: dict[int, list[Event]] = {0: [], 1: []}

    def run(rank: int) -> None:
        results[rank] = train(config(tmp_path, rank=rank, ranks=2), events[rank].append)

    threads = [threading.Thread(target=run, args=(rank,)) for rank in (0, 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert results[0].digest == results[1].digest
    assert results[0].accuracy > 0.85
    steps = events_of(StepDone, events[0])
    assert [event.step for event in steps] == list(range(60))
    assert [event.step for event in steps if event.accuracy is not None] == [19, 39, 59]
    assert sorted(event.time_s for event in steps) == [event.time_s for event in steps]
    # A busy machine can add Waiting and Resumed events.
    event_types = [type(event) for event in events[0] if not isinstance(event, Waiting | Resumed)]
    assert event_types[:3] == [DataLoaded, Connected, Started]
    assert events[0][-1] == Ended(events[0][-1].time_s, 60, results[0].evaluation, results[0].digest, True)


def test_killed_rank_resumes_and_finishes_bit_identical(cluster: FakeCluster, tmp_path: Path) -> None:
    """A rank is killed after step 20 and resumes at step 21. Its final digest matches an uninterrupted run
    (S7 restarted-rank).
    """
    uninterrupted = train(config(tmp_path, model_name="whole", steps=40))

    class Killed(BaseException):
        pass

    def kill(event: Event) -> None:
        if isinstance(event, StepDone) and event.step == 20:
            raise Killed

    with pytest.raises(Killed):
        train(config(tmp_path, model_name="broken", steps=40), kill)
    events: list[Event] = []
    result = train(config(tmp_path, model_name="broken", steps=40), events.append)
    assert events_of(Started, events)[0].first_step == result.first_step == 21
    assert [event.step for event in events_of(StepDone, events)] == list(range(21, 40))
    assert result.digest == uninterrupted.digest
    finished = train(config(tmp_path, model_name="broken", steps=40))
    assert (finished.first_step, finished.digest) == (40, uninterrupted.digest)


def test_elastic_worker_takes_a_free_rank_after_losing_its_own(cluster: FakeCluster, tmp_path: Path) -> None:
    """Another session takes rank 0 after step 5, as it could after a lease expires. The worker continues as rank 1
    (E1 elastic-ranks).
    """
    events: list[Event] = []

    def taken(event: Event) -> None:
        events.append(event)
        if isinstance(event, StepDone) and event.step == 5:
            with cluster.lock:
                rank = cluster.models[1].ranks[0]
                rank.epoch, rank.session = rank.epoch + 1, 99
                cluster.set_view(cluster.models[1])

    result = train(config(tmp_path, rank=None, ranks=3, elastic=True, steps=20), taken)
    assert [(event.rank, event.first_step) for event in events_of(Started, events)] == [(0, 0), (1, 6)]
    assert result.step == 20


@pytest.mark.usefixtures("training_time")
def test_worker_reports_when_fewer_than_min_workers_are_present(cluster: FakeCluster, tmp_path: Path) -> None:
    """One worker runs with `min_workers=2`. The waiting message gives both counts instead of listing free ranks."""
    reasons: list[str] = []

    class Seen(BaseException):
        pass

    def observe(event: Event) -> None:
        if isinstance(event, Waiting):
            reasons.append(event.why)
            if "1 worker present, but a step needs 2: start more" in event.why:
                raise Seen

    cluster.hold = True
    with pytest.raises(Seen):
        train(config(tmp_path, rank=None, ranks=64, elastic=True, min_workers=2), observe)
    assert not any("held by any worker" in why or "absent_ranks" in why for why in reasons), reasons


@pytest.mark.usefixtures("training_time")
def test_worker_reports_an_outage_and_resumes(cluster: FakeCluster, tmp_path: Path) -> None:
    """Two nodes die after step 5. The worker names the leaderless groups and unreachable nodes, and resumes after
    the elections.
    """
    events: list[Event] = []

    def outage(event: Event) -> None:
        events.append(event)
        if isinstance(event, StepDone) and event.step == 5:
            cluster.kill(2)
            cluster.kill(3)
        if isinstance(event, Waiting) and "have no leader" in event.why and 2 in cluster.down:
            for node in (2, 3):
                cluster.restart(node)
            for group in (2, 3):
                cluster.elect(group, group)

    result = train(config(tmp_path, steps=12), outage)
    assert result.step == 12
    waiting = next(event for event in events_of(Waiting, events) if "have no leader" in event.why)
    assert waiting.step == 6
    assert "groups 2, 3 have no leader" in waiting.why
    assert "nodes 2, 3 unreachable" in waiting.why
    assert events_of(Resumed, events)[0].step == 6


@pytest.mark.usefixtures("training_time")
def test_waiting_message_names_the_unclaimed_ranks(cluster: FakeCluster, tmp_path: Path) -> None:
    events: list[Event] = []
    with pytest.raises(errors.DeadlineExceeded):
        train(config(tmp_path, ranks=3, patience_s=1.5 * loop.ATTEMPT_S), events.append)
    assert any("ranks 1, 2 not held by any worker" in event.why for event in events_of(Waiting, events))


def test_mixed_precision_cnn_resumes_bit_identical(cluster: FakeCluster, tmp_path: Path) -> None:
    """A run that is killed after step 2 finishes with the digest of an uninterrupted run. It needs no saved batches
    or loss scale.
    """
    cnn_options = {"network": "cnn", "precision": "mixed", "batch": 8, "steps": 5}
    events: dict[str, list[Event]] = {"whole": [], "broken": [], "plain": []}
    uninterrupted = train(config(tmp_path, model_name="whole", **cnn_options), events["whole"].append)

    class Killed(BaseException):
        pass

    def kill(event: Event) -> None:
        if isinstance(event, StepDone) and event.step == 2:
            raise Killed

    with pytest.raises(Killed):
        train(config(tmp_path, model_name="broken", **cnn_options), kill)
    result = train(config(tmp_path, model_name="broken", **cnn_options), events["broken"].append)
    assert (result.first_step, result.digest) == (3, uninterrupted.digest)
    assert result.bit_identical_claimed
    fp32 = train(config(tmp_path, model_name="plain", **{**cnn_options, "precision": "fp32"}), events["plain"].append)
    assert fp32.digest != uninterrupted.digest
    first_losses = [events_of(StepDone, events[name])[0].loss for name in ("plain", "whole")]
    assert first_losses[0] == pytest.approx(first_losses[1], rel=0.01)
    assert len(result.evaluation.classes) == 10
    assert not [thread.name for thread in threading.enumerate() if thread.name == "prefetch"]


def test_training_on_idx_files_can_skip_a_bad_row(cluster: FakeCluster, tmp_path: Path) -> None:
    """One of 30 labels is out of range. Training fails by default, and uses the other 29 images with `skip`."""
    pixels = np.random.default_rng(1).integers(0, 256, (30, 28, 28), np.uint8)
    labels = np.arange(30, dtype=np.uint8) % 3
    labels[7] = 9
    write(tmp_path, pixels, labels, held_out=6)
    events: list[Event] = []
    file_options = {"network": "cnn", "data": str(tmp_path), "classes": 3, "batch": 4, "steps": 3}
    assert config(tmp_path, bad_rows="skip", **file_options).spec().parameters == 110_474 - 7 * 129
    with pytest.raises(errors.InvalidArgument, match="1 row with a label outside 0 to 2: 7"):
        train(config(tmp_path, **file_options))
    result = train(config(tmp_path, bad_rows="skip", **file_options), events.append)
    assert (result.step, len(result.evaluation.classes)) == (3, 3)
    [loaded] = events_of(DataLoaded, events)
    assert (loaded.training, loaded.held_out, loaded.image) == (29, 6, (28, 28))
    assert loaded.bad_rows == ("train-labels-idx1-ubyte: 1 row with a label outside 0 to 2: 7",)


def test_step_that_overflows_float16_is_skipped(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Infinite gradients advance the version but leave the weights unchanged (S10 whole-gradient-decisions)."""
    original = Mlp.loss_and_gradient

    def too_large(self: Mlp, weights: Any, images: Any, labels: Any, scale: float = 1.0) -> Any:
        loss, gradient = original(self, weights, images, labels, scale)
        gradient["layer0.bias"][3] = float("inf")
        return loss, gradient

    before = train(config(tmp_path, precision="mixed", steps=3))
    monkeypatch.setattr(Mlp, "loss_and_gradient", too_large)
    after = train(config(tmp_path, precision="mixed", steps=5))
    assert (after.first_step, after.step, after.digest) == (3, 5, before.digest)


def test_all_configuration_errors_are_reported_together(tmp_path: Path) -> None:
    """`validate` names every invalid field and `train` rejects the configuration. A valid configuration has no
    errors.
    """
    wrong = TrainConfig(
        servers="nowhere",
        rank=2,
        ranks=2,
        steps=0,
        batch=0,
        device="tpu",
        block_bytes=100,
        hidden=(0,),
        precision="fp8",
        classes=1,
        evaluate_every=0,
        augmentation=Augmentation(flip=2),
    )
    problems = wrong.validate()
    fragments = (
        "nowhere",
        "rank 2",
        "steps",
        "batch",
        "device",
        "block_bytes",
        "hidden",
        "precision 'fp8'",
        "classes 1",
    )
    for word in (*fragments, "evaluate_every 0", "augmentation: flip 2"):
        assert any(word in problem for problem in problems), word
    with pytest.raises(errors.InvalidArgument, match="nowhere"):
        train(wrong)
    assert config(tmp_path).validate() == []
    assert config(tmp_path, network="rnn").validate() == ["network 'rnn': expected one of mlp, cnn"]
    missing = config(tmp_path, data=str(tmp_path / "mnist")).validate()
    assert len(missing) == 1
    assert "mnist: no such file or directory: pass digits" in missing[0]


def test_validation_rejects_images_too_small_for_the_cnn(tmp_path: Path) -> None:
    write(tmp_path, np.zeros((1, 5, 9), np.uint8), np.zeros(1, np.uint8), held_out=1)
    [problem] = config(tmp_path, network="cnn", data=str(tmp_path)).validate()
    assert problem.startswith("network cnn: images of 5 x 9 are too small")
    assert config(tmp_path, data=str(tmp_path)).validate() == []


def test_optimizer_string_is_parsed_and_validated() -> None:
    """A name alone gets the network's default learning rate. Unknown names and invalid rates raise ValueError."""
    assert isinstance(parse_optimizer("adam"), Adam)
    assert parse_optimizer("sgd:0.5") == Sgd(0.5)
    assert isinstance(parse_optimizer("momentum:0.1"), Momentum)
    for kind, optimizer_class in OPTIMIZERS.items():
        assert parse_optimizer(kind, "cnn") == optimizer_class(optimizer_class.usual_rates["cnn"])
    for wrong in ("lion", "adam:", "adam:x", "sgd:nan", "sgd:-1", ""):
        with pytest.raises(ValueError):
            parse_optimizer(wrong)

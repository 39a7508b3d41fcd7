"""`Model.stream` with another number of workers, and random sequences of faults (S28 partitions)."""

import contextlib
import random
from collections import Counter

import numpy as np
import pytest

import paramserver
from paramserver import Change, errors
from paramserver.lab.simulation.unattended.programs import sleep
from tests.process.online_helpers import COMPAT
from tests.sampling import sample
from tests.simulation.counted_events import COLUMNS, MemorySource, counter, miscounted, push, train
from tests.simulation.seeds import new_seeds

MODES = {"asp": paramserver.asp(), "ssp": paramserver.ssp(1), "bsp": paramserver.bsp()}
LEASE_S = 11


def finish(cluster, source, ranks, mode):
    def work(rank):
        with cluster.connect() as client, counter(client, rank, ranks, mode) as model:
            return train(model, source)

    return cluster.together(work, range(ranks))


def leave_half_a_batch(cluster, source, rank, ranks, **options):
    victim = cluster.connect()
    model = counter(victim, rank, ranks, **options)
    victim.mute(model.groups[rank % 3])
    for batch in model.stream(source, batch_size=4):
        push(model, batch)
        break
    sleep(0.5)
    victim.kill()


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.rotating(1)
def test_more_and_then_fewer_workers_continue_exactly(cluster, client, mode):
    source = MemorySource()
    for ranks in (2, 5, 1, 3):
        for partition in range(4):
            source.append(partition, 9)
        finish(cluster, source, ranks, MODES[mode])
        assert miscounted(client, source) == []
    assert client.model("counts").spec.ranks == 3


def test_a_resize_keeps_the_optimizer_state_and_the_number_of_pushes(client):
    def opened(name, ranks):
        tables = {"t": paramserver.table(1, paramserver.adam(0.1), max_rows=100)}
        options = {"optimizer": paramserver.adam(0.1), "mode": paramserver.asp(), "change": Change(ranks=ranks)}
        return client.model(name, initial={"w": np.ones(3, np.float32)}, tables=tables, rank=0, ranks=ranks, **options)

    results = []
    for name, sizes in {"resized": (2, 5, 1), "constant": (2, 2, 2)}.items():
        for number, ranks in enumerate(sizes):
            with opened(name, ranks) as model:
                for value in (1.0, -3.0, number):
                    model.push({"w": np.full(3, value, np.float32)}, rows={"t": ([7], [[float(value)]])}).result()
                result = model.pull()["w"].tolist(), model.tables["t"].lookup([7]).tolist(), model.totals().pushes
        results.append(result)
    assert results[0] == results[1]


def test_half_batches_of_removed_ranks_are_completed_by_the_remaining_ones(cluster, client):
    source = MemorySource(9, 9, 9, 9, 9)
    for rank in (0, 3, 4):
        leave_half_a_batch(cluster, source, rank, 5)
    with pytest.raises(errors.FailedPrecondition, match="only a part of the last batches of ranks 0, 3, 4"):
        counter(client, 0, 2)
    first_batches = [batches[0] for batches in finish(cluster, source, 3, MODES["asp"])]
    assert [(list(one.offsets), one.repeated) for one in first_batches] == [([0], True), ([3], True), ([4], True)]
    assert miscounted(client, source) == []


@pytest.mark.parametrize("source_name", [None, "events"], ids=["the script's positions", "model.stream"])
def test_a_synchronous_model_with_half_a_batch_keeps_its_ranks(cluster, client, source_name):
    """The blocks that have the step would ignore the first batch of a new rank."""
    source = MemorySource(4, 4)
    if source_name:
        leave_half_a_batch(cluster, source, 0, 1, mode=MODES["bsp"])
    else:
        model = counter(victim := cluster.connect(), 0, 1, MODES["bsp"])
        victim.mute(model.groups[0])
        push(model, range(4), position={0: 4})
        sleep(0.5)
        victim.kill()
    with pytest.raises(errors.FailedPrecondition, match="only a part of the last batches of its stream"):
        finish(cluster, source, 2, MODES["bsp"])
    finish(cluster, source, 1, MODES["bsp"])
    assert miscounted(client, source) == []


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_stream_does_not_complete_half_a_push_that_has_no_position(cluster, client, tmp_path, mode, is_loaded):
    """The blocks that have the earlier push would ignore the stream's first batch."""
    source, model = MemorySource(4, 4), counter(victim := cluster.connect(), mode=MODES[mode])
    victim.mute(model.groups[0])
    push(model, [0], value=0.0)
    sleep(0.5)
    victim.kill()
    sleep(LEASE_S)
    if is_loaded:
        client.save("counts", tmp_path / "counts.npz")
        client.load(tmp_path / "counts.npz", replace=True, force=True)
    with counter(client, mode=MODES[mode]) as model:
        with pytest.raises(errors.FailedPrecondition, match="an interrupted push without a position"):
            train(model, source)
    with counter(client, mode=MODES[mode]) as model:
        push(model, [0], value=0.0).result()
        train(model, source)
    assert miscounted(client, source) == []


def test_an_elastic_rank_with_positions_can_join_during_another_rank_s_step(cluster, client):
    elastic = {"ranks": 2, "mode": paramserver.bsp(elastic=True), "change": None}
    model = counter(victim := cluster.connect(), 0, **elastic)
    victim.mute(model.groups[0])
    push(model, [0])
    sleep(0.5)
    victim.kill()
    sleep(LEASE_S)
    with counter(client, 1, **elastic) as model:
        push(model, [1], position=1).result()
        assert model.position == 1


def test_a_script_that_gains_the_change_completes_half_a_batch(cluster, client):
    source = MemorySource(9)
    leave_half_a_batch(cluster, source, 0, 1, change=None)
    assert (finish(cluster, source, 1, MODES["asp"])[0][0].repeated, miscounted(client, source)) == (True, [])


def test_the_offsets_of_a_script_survive_the_removal_of_their_rank(cluster, client, caplog):
    source = MemorySource(5, 5)
    with counter(client, 1, 2) as model:
        push(model, [5, 6], position={1: 2})
    finish(cluster, source, 1, MODES["asp"])
    assert (miscounted(client, source), "positions that belong to ranks" in caplog.text) == ([], True)


def test_a_resize_waits_for_old_workers_and_fences_frozen_ones(cluster, client):
    source, old = MemorySource(20, 20), Worker(cluster)
    model = counter(old.client, 1, 2)
    batches = model.stream(source, batch_size=8)
    batch = next(batches)
    with pytest.raises(errors.RankTaken, match="while its old workers are alive"):
        counter(client, 0, 1)
    old.freeze()
    finish(cluster, source, 1, MODES["asp"])
    old.thaw()
    with pytest.raises((errors.RankTaken, errors.NotFound, errors.FailedPrecondition)):
        push(model, batch).result()
    assert miscounted(client, source) == []


def test_stored_offsets_are_continued(cluster, client):
    """Rank 1 had read its partition and rank 2 had left half a batch, when the model went from three ranks to one."""
    client.load(COMPAT / "checkpoint-stream.npz")
    source = MemorySource(6, 6, 6)
    (batches,) = finish(cluster, source, 1, MODES["asp"])
    assert [one.offsets for one in batches] == [{2: range(4)}, {0: range(6), 2: range(4, 6)}]
    assert miscounted(client, source) == []


class Worker:
    """A client whose event loop can be frozen, as SIGSTOP would do."""

    def __init__(self, cluster):
        self.client, self._held = cluster.connect(), None
        self._scheduler, self.client._thread._scheduler = self.client._thread._scheduler, self

    def after(self, delay_us, action):
        self._scheduler.after(delay_us, lambda: action() if self._held is None else self._held.append(action))

    def freeze(self):
        self._held = []

    def thaw(self):
        held, self._held = self._held, None
        for action in held:
            self.after(0, action)


class Job:
    """Follows a growing stream through random faults. `counts` shows which cases a seed has reached."""

    def __init__(self, cluster, mode, seed):
        self.cluster, self.mode, self.random = cluster, mode, random.Random(seed)
        self.source, self.counts, self.ranks = MemorySource(5, 5), Counter(), 2
        self.workers, self.frozen = {}, []

    def start(self, rank):
        worker = self.workers[rank] = Worker(self.cluster)
        size, ranks = self.random.randrange(1, 9), self.ranks

        def work():
            with contextlib.suppress(errors.ParameterServerError):  # A failed worker stays down until the next fault.
                worker.model = model = counter(worker.client, rank, ranks, self.mode)
                for batch in model.stream(self.source, batch_size=size, max_wait=0.3):
                    self.counts["repeated"] += batch.repeated
                    push(model, batch)

        self.cluster.start_thread(work)

    def produce(self):
        for _ in range(3):
            self.source.append(self.random.randrange(len(self.source.logs) + 1), self.random.randrange(1, 15))

    def stop(self, ranks):
        """Kill or freeze workers while they are busy. Some have lost their connection to one data group."""
        for worker in (self.workers[rank] for rank in ranks):
            if hasattr(worker, "model") and self.random.random() < 0.5:
                worker.client.mute(self.random.choice(worker.model.groups))
        self.produce()
        sleep(self.random.uniform(0, 0.5))
        for worker in (self.workers.pop(rank) for rank in ranks):
            if self.random.random() < 0.3:
                worker.freeze()
                self.frozen.append(worker)
            else:
                worker.client.kill()
        sleep(LEASE_S)

    def resize(self, client):
        ranks = self.random.randrange(1, 5)
        with contextlib.suppress(errors.FailedPrecondition):  # Too many batches are interrupted.
            counter(client, 0, ranks, self.mode).close()
            self.counts["resized"] += ranks != self.ranks
            self.ranks = ranks

    def run(self, client, path):
        for fault in ("start", *self.random.choices(["worker", "resize", "resize", "restore"], k=4)):
            self.stop([self.random.choice(list(self.workers))] if fault == "worker" else list(self.workers))
            if fault == "resize":
                self.resize(client)
            elif fault == "restore":
                client.save("counts", path)
                client.load(path, replace=True, force=True)
            for rank in sorted(set(range(self.ranks)) - self.workers.keys()):
                self.start(rank)
            sleep(self.random.uniform(0.3, 1.5))
            self.wake_the_frozen()
        self.stop(list(self.workers))
        finish(self.cluster, self.source, self.ranks, self.mode)

    def wake_the_frozen(self):
        while self.frozen:
            worker = self.frozen.pop()
            worker.client.mute(None)
            worker.thaw()
            sleep(0.3)
            worker.client.kill()


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", [*new_seeds("resized streams"), *sample(range(40), 0)])
def test_each_event_counts_once_through_random_faults(cluster, client, mode, seed, tmp_path):
    job = Job(cluster, MODES[mode], seed)
    job.run(client, tmp_path / "saved.npz")
    assert (miscounted(client, job.source), job.source.count < COLUMNS) == ([], True), job.counts

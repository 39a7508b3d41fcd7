"""The model-based test of local copies (J13). Threads act as the ranks of several machines, with the real slots.

The model knows which copies were begun, which one was last completed everywhere, and which machines were lost since.
"""

from __future__ import annotations

import contextlib
import os
import queue
import random
import threading
import types
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from paramserver.cli.jobs.launcher.memory import WorkerMemory
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup
from paramserver.worker.adapters.pytorch.run.state.capture import Captured
from paramserver.worker.adapters.pytorch.run.store import local, places, slots
from paramserver.worker.publish.runs.manifest import Division, Manifest
from paramserver.worker.publish.runs.reader import Blobs
from tests.sampling import sample


class Killed(RuntimeError):
    pass


class Wires:
    """Connects the ranks of one job. All of them are killed in the middle of write number `countdown`."""

    def __init__(self, size):
        self.queues = {(kind, a, b): queue.SimpleQueue() for kind in "cp" for a in range(size) for b in range(size)}
        self.size, self.countdown, self.dead, self.lock = size, -1, False, threading.Lock()

    def pwrite(self, descriptor, data, offset):
        with self.lock:
            self.countdown -= 1
            if self.countdown == -1 and not self.dead:
                self.dead = True
                os.pwrite(descriptor, bytes(data)[: len(data) // 2 * (offset >= places.START)], offset)
                for one in self.queues.values():
                    one.put(None)
            if self.dead:
                raise Killed
            return os.pwrite(descriptor, data, offset)

    def receive(self, *wire):
        if self.dead or (value := self.queues[wire].get(timeout=100)) is None:
            raise Killed
        return value


class Group(TorchGroup):
    def __init__(self, wires, index):
        self.wires, self.index, self.size = wires, index, wires.size

    def _all_gather(self, data):
        for other in range(self.size):
            self.wires.queues["c", self.index, other].put(data)
        return [self.wires.receive("c", other, self.index) for other in range(self.size)]

    _from_all = _all_gather

    def swap(self, sent, receiver, received, sender):
        if len(sent):
            self.wires.queues["p", self.index, receiver].put(sent.clone())
        if len(received):
            value = self.wires.receive("p", sender, self.index)
            assert value.shape == received.shape
            received.copy_(value)


def contents(value, rank):
    """Each rank has a replica, as with DDP, and a shard of its own size, as with FSDP2."""
    sizes = {"replica": (99, 9000 + value % 7 * 900), f"shard {rank}": (rank, 5000 * (rank % 3))}
    return {key: np.random.default_rng([value, seed]).bytes(size) for key, (seed, size) in sizes.items()}


class Machines:
    def __init__(self, draw, count, workers, monkeypatch, pool):
        self.draw, self.count, self.workers, self.pool, self.patch = draw, count, workers, pool, monkeypatch
        self.memory, self.ranks, self.jobs = [WorkerMemory(workers) for _ in range(count)], [], 0
        self.lineage, self.durable, self.step, self.values = "0", None, 0, 0
        self.allowed = defaultdict(set)
        """For each step, the values of the copies that descend from the durable version."""
        self.promised, self.holders = 0, []
        """The step of the last complete copy, and the machines that hold each machine's part of it."""
        self.on_trial = None

    def on_all(self, work):
        futures = [self.pool.submit(work, rank) for rank in range(self.count * self.workers)]
        errors = [one.exception() for one in futures]
        for error in errors:
            if error is not None and not isinstance(error, Killed):
                raise error
        return None if self.wires.dead else [one.result() for one in futures]

    def stop(self):
        while self.ranks:
            self.ranks.pop().close()

    def start(self, countdown=-1):
        """Restart all ranks, and check where they resume. Return that step, or None if they were killed."""
        self.stop()
        self.jobs, self.wires, own = self.jobs + 1, Wires(self.count * self.workers), threading.local()
        for module in (slots, places):
            self.patch.setattr(module, "os", types.SimpleNamespace(**vars(os) | {"pwrite": self.wires.pwrite}))
        slots.os.environ = types.SimpleNamespace(get=lambda name, _: own.variables[name])

        def create(rank):
            machine, place = divmod(rank, self.workers)
            own.variables = {"PARAMSERVER_MEMORY": self.memory[machine].paths, "LOCAL_RANK": place}
            group = Group(self.wires, rank)
            return local.LocalCopies(group, "job", str(self.jobs), self.lineage, self.durable, wanted=True)

        def restore(rank):
            if (reader := self.ranks[rank].find()) is None:
                return None
            value = reader.manifest.position["value"]
            reader.exchange(blobs := Blobs(reader.manifest, expected := contents(value, rank)))
            blobs.fill({block: reader._blocks[block] for block in blobs.missing})
            assert {key: one.tobytes() for key, one in blobs.items()} == expected, "a torn copy"
            assert reader.manifest.position["following"] == [[value, one] for one in range(self.wires.size)]
            return reader.manifest.step, value

        self.ranks, self.wires.countdown = self.on_all(create), countdown
        results, self.wires.countdown = self.on_all(restore), -1
        if results is None:
            self.promised = 0  # Some ranks may have put the copy on trial.
            return None
        (found,) = set(results)
        self.step, value = found or (self.durable.step if self.durable else 0, None)
        assert found is None or value in self.allowed[self.step], "a stale or foreign copy"
        assert found is None or found != self.on_trial, "a suspect copy"
        assert self.step >= (self.promised if all(self.holders) else 0), "a complete copy was not used"
        if self.step == self.promised:
            for machine, holders in enumerate(self.holders):
                holders.add(machine)
        else:
            self.promised = 0
        self.on_trial = found
        return self.step if found else 0

    def end_step(self):
        self.on_all(lambda rank: self.ranks[rank].step_ended())
        self.step, self.on_trial = self.step + 1, None

    def copy(self, countdown=-1, hurried=()):
        """The `hurried` ranks abandon their transfer, as after a signal."""
        self.end_step()
        self.values = value = self.values + 1
        held = [contents(value, rank) for rank in range(self.wires.size)]
        division = Division([{key: len(one) for key, one in blobs.items()} for blobs in held])
        sizes = [len(one) * division.block_bytes for one in division.blocks]
        manifest = Manifest(self.step, {"value": value}, None, [], division.blobs, division.block_bytes, [])
        self.allowed[self.step].add(value)

        def copy(rank):
            data = self.ranks[rank].memory(sizes[rank], max(sizes), None).numpy()
            for blob, start, size, offset in division.pieces[rank]:
                data[offset : offset + size] = np.frombuffer(held[rank][blob], np.uint8, size, start)
            self.ranks[rank].seal(
                Captured(data, [], division, [], [], lambda: True), manifest, lambda *_: [value, rank], rank in hurried
            )
            self.ranks[rank].wait(abandon=bool(hurried))

        self.wires.countdown = countdown
        if self.on_all(copy) is not None and not hurried:
            self.promised, self.holders = self.step, [{one, (one + 1) % self.count} for one in range(self.count)]
        self.wires.countdown = -1

    def lose(self, machine):
        self.stop()
        self.memory[machine].close()
        self.memory[machine] = WorkerMemory(self.workers)
        for holders in self.holders:
            holders.discard(machine)

    def store(self, job):
        """Make the current step durable. Only this job's later copies descend from it."""
        self.durable = Manifest(self.step, {"job": job}, None, [], {}, 0, [])
        self.allowed.clear()
        self.promised = 0

    def play(self):
        draw = self.draw
        while self.start(draw.choice([-1, -1, -1, draw.randrange(30)])) is None:
            self.on_trial = None
        if draw.random() < 0.1:
            self.promised = 0  # The job fails in its first step.
            return
        self.end_step()
        for _ in range(draw.randrange(4)):
            self.copy()
            if draw.random() < 0.15:
                self.store(str(self.jobs))
        if draw.random() < 0.3:
            self.copy(hurried=draw.sample(range(self.wires.size), draw.randint(1, self.wires.size)))
        if draw.random() < 0.6:
            self.copy(draw.randrange(9 * self.wires.size))
        event = draw.choice(["worker", *["machine"] * 4, "two machines", "rollback", "another job"])
        for machine in draw.sample(range(self.count), {"machine": 1, "two machines": 2}.get(event, 0)):
            self.lose(machine)
        if event in ("rollback", "another job"):
            self.step, self.lineage = 1, str(self.values + draw.random()) if event == "rollback" else self.lineage
            self.store(f"other {self.jobs}")

    def close(self):
        self.stop()
        for one in self.memory:
            one.close()


@pytest.mark.parametrize("case", sample([(3, 1, 40), (2, 2, 20), (4, 2, 100), (3, 1, 500), (2, 1, 500)], 2), ids=str)
@pytest.mark.rotating(1)
def test_no_sequence_of_kills_and_lost_machines_uses_a_wrong_copy_or_misses_a_complete_one(case, monkeypatch):
    count, workers, jobs = case
    monkeypatch.setattr(places, "_PIECE_BYTES", 4000)
    monkeypatch.setattr(slots, "_ROOM", 1000)
    monkeypatch.setattr(slots, "available_bytes", lambda: 10**9)
    with (
        ThreadPoolExecutor(count * workers) as pool,
        contextlib.closing(Machines(random.Random(jobs), count, workers, monkeypatch, pool)) as machines,
    ):
        assert machines.start() == 0
        for lost in range(count):
            machines.copy()
            machines.lose(lost)
            assert machines.start() == lost + 1
        machines.end_step()
        for _ in range(jobs):
            machines.play()

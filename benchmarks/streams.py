"""Count a Kafka stream with PyTorch through faults, and measure each source's rate with an idle partition.

    python -m benchmarks.streams --events 200000 --kills 20

Workers count each event in a row of a table and in a dense parameter, in batches of whatever has arrived. The job goes
through kills, a frozen worker, two new partitions, a restart from two workers to five, and the restore of a live
backup of three servers into one. The program exits with 1 unless every event counts exactly once, and each source keeps
0.8 of its rate with an idle partition.

The broker is librdkafka's mock, which cannot add partitions to a topic. The topic therefore has six partitions from the
start, and the workers' source hides the last two until they have events. It needs PyTorch and `confluent-kafka`.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import multiprocessing
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from benchmarks.common import machine, results
from benchmarks.common.mock_kafka import MockKafka
from paramserver.cli.models import streams
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.wire.offsets import Progress
from paramserver.worker.api.streams.reader import BatchReader

NAME = "clicks"
FIRST_PARTITIONS, PARTITIONS = 4, 6
COLUMNS = 4096
"""Event `n` also counts in element `n % COLUMNS` of the dense parameter, whose blocks are in all data groups."""
TIMEOUT_S = 120.0
OPTIONS = ServerOptions(flags=("--lease-ms", "3000", "--segment-bytes", str(4 << 20)))
RATIO_MIN = 0.8


class GrowingTopic(paramserver.KafkaSource):
    def partitions(self) -> dict[int | str, range]:
        return {one: kept for one, kept in super().partitions().items() if kept or int(one) < FIRST_PARTITIONS}


def work(servers: str, brokers: str, rank: int, ranks: int, session: Path, steps: Any, repeated: Any) -> None:
    import torch

    import paramserver.torch

    torch.set_num_threads(1)
    net = torch.nn.Module()
    net.seen = paramserver.torch.Embedding(None, 1, max_rows=2_000_000, init_scale=0)
    net.dense = torch.nn.Parameter(torch.zeros(COLUMNS))
    sgd = torch.optim.SGD(net.parameters(), lr=1.0)
    options = {"mode": paramserver.asp(), "change": paramserver.Change(ranks=ranks), "block_bytes": 4096}
    with (
        paramserver.connect(servers, session_file=session, timeout=TIMEOUT_S) as client,
        paramserver.torch.DistributedOptimizer(
            sgd, net, name=NAME, servers=client, rank=rank, ranks=ranks, **options
        ) as optimizer,
    ):
        for batch in optimizer.model.stream(GrowingTopic(brokers, NAME), max_wait=0.02):
            repeated.value += batch.repeated
            keys = torch.tensor([int(value) for value in batch])
            optimizer.zero_grad()
            (-net.seen(keys).sum() - net.dense[keys % COLUMNS].sum()).backward()
            optimizer.step()
            steps.value += 1


class Job:
    """The workers, and the producer of their events."""

    def __init__(self, kafka: MockKafka, directory: Path, events: int, seed: int) -> None:
        self._kafka, self._directory, self._events = kafka, directory, events
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(["torch", "torch._dynamo", "paramserver.torch"])
        self._sessions = itertools.count()
        self.random, self.produced, self.partitions = random.Random(seed), 0, FIRST_PARTITIONS
        self.servers, self.ranks = "", 0
        self.workers: dict[int, Any] = {}
        self._session: dict[int, Path] = {}
        self._steps: dict[int, Any] = {}
        self.repeated: list[Any] = []

    def start_all(self, servers: str, ranks: int) -> None:
        self.servers, self.ranks = servers, ranks
        for rank in range(ranks):
            self.start(rank, new_session=True)

    def start(self, rank: int, *, new_session: bool = False) -> None:
        if new_session:
            self._session[rank] = self._directory / f"{next(self._sessions)}.session"
        self._steps[rank], repeated = (self._context.RawValue("q", 0) for _ in range(2))
        self.repeated.append(repeated)
        arguments = self.servers, self._kafka.brokers, rank, self.ranks, self._session[rank]
        self.workers[rank] = self._context.Process(target=work, args=(*arguments, self._steps[rank], repeated))
        self.workers[rank].start()

    def kill(self, rank: int) -> None:
        worker = self.workers.pop(rank)
        worker.kill()
        worker.join()

    def kill_all(self) -> None:
        for rank in list(self.workers):
            self.kill(rank)

    def produce(self, count: int) -> None:
        """Append events in bursts of random sizes."""
        end = min(self._events, self.produced + count)
        while self.produced < end:
            burst = range(self.produced, min(end, self.produced + self.random.randrange(1, 400)))
            self._kafka.append(NAME, self.random.randrange(self.partitions), (b"%d" % event for event in burst))
            self.produced = burst.stop

    def keep_busy(self, rank: int, count: int) -> None:
        """Append events, and return at a random moment after the worker has begun to train on them."""
        before = self._steps[rank].value
        self.produce(count)
        self.wait(lambda: self._steps[rank].value > before, f"a step of rank {rank}", 0.001)
        time.sleep(self.random.uniform(0, 0.01))

    def wait(self, condition: Callable[[], bool], what: str, poll_s: float = 0.2) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            if failed := [rank for rank, worker in self.workers.items() if not worker.is_alive()]:
                raise RuntimeError(f"rank {failed[0]} failed while the benchmark waited for {what}")
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"the benchmark waited too long for {what}")
            time.sleep(poll_s)

    def kill_and_restart(self, kills: int, share: int) -> None:
        for _ in range(kills):
            self.keep_busy(rank := self.random.randrange(self.ranks), share)
            self.kill(rank)
            self.start(rank)

    def freeze_and_replace(self, client: paramserver.Client, share: int) -> int:
        """Let a successor take over from a frozen worker, wake that worker, and return its exit code."""
        self.keep_busy(0, share)
        frozen = self.workers.pop(0)
        try:
            os.kill(frozen.pid, signal.SIGSTOP)
            self.wait(lambda: not client.describe(NAME).ranks[0].held, "the end of the frozen worker's lease")
            self.start(0, new_session=True)
            self.keep_busy(0, share)
            os.kill(frozen.pid, signal.SIGCONT)
            frozen.join(TIMEOUT_S)
            return int(frozen.exitcode or 0)
        finally:
            frozen.kill()


def count_through_faults(events: int, kills: int, seed: int) -> dict[str, Any]:
    share = events // (kills + 6)
    with MockKafka() as kafka, tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        kafka.create(NAME, PARTITIONS)
        job, backup = Job(kafka, Path(directory), events, seed), os.path.join(directory, "backup")
        stack.callback(job.kill_all)
        with Cluster(3, options=OPTIONS) as three, paramserver.connect(three.endpoints, timeout=TIMEOUT_S) as client:
            job.start_all(three.endpoints, 2)
            job.kill_and_restart(kills // 4, share)
            frozen_exit_code = job.freeze_and_replace(client, share)
            job.partitions = PARTITIONS
            job.produce(share)
            job.wait(lambda: np.count_nonzero(offsets_of(client)) == PARTITIONS, "the running workers' new partitions")
            job.kill_and_restart(kills // 2 - kills // 4, share)
            job.keep_busy(1, share)
            job.kill_all()
            job.start_all(three.endpoints, 5)
            job.kill_and_restart(kills - kills // 2, share)
            command = [sys.executable, "-m", "paramserver", "backup", "create", backup, "--servers", three.endpoints]
            saving, last_share = three.start_child("backup", command), events - share
            while saving.running:  # The workers train during the backup.
                job.produce(min(100, last_share - job.produced))
                time.sleep(0.02)
            if saving.wait(TIMEOUT_S):
                raise RuntimeError(saving.output())
            job.kill_all()
        with Cluster(1, options=OPTIONS) as one, paramserver.connect(one.endpoints, timeout=TIMEOUT_S) as client:
            one.command("backup", "restore", backup, timeout_s=TIMEOUT_S).check_returncode()
            restored = offsets_of(client)
            job.start_all(one.endpoints, 5)
            job.produce(events)
            job.wait(lambda: sum(offsets_of(client)) == events, "the end of the stream")
            job.kill_all()
            return {
                "events": events,
                "kills": kills,
                "repeated_batches": sum(one.value for one in job.repeated),
                "frozen_worker_exit_code": frozen_exit_code,
                "events_in_the_backup": sum(restored),
                "offsets": offsets_of(client),
                **miscounts(client.model(NAME), events),
            }


def offsets_of(client: paramserver.Client) -> list[int]:
    return [one["offset"] for one in (streams.read(client, NAME) or {"partitions": []})["partitions"]]


def miscounts(model: paramserver.Model, events: int) -> dict[str, int]:
    rows = model.tables["seen"].lookup(np.arange(events), consistency=paramserver.LINEARIZABLE)[:, 0]
    dense = model.pull(consistency=paramserver.LINEARIZABLE)["dense"]
    expected = np.bincount(np.arange(events) % COLUMNS, minlength=COLUMNS)
    return {
        "lost": int((rows < 1).sum()),
        "repeated": int((rows > 1).sum()),
        "wrong_dense": int((dense != expected).sum()),
    }


async def events_per_s(source: paramserver.Source, events: int) -> float:
    """Read a backlog as `Model.stream` would. The first batch is not timed, because it waits for the connection."""
    with contextlib.closing(BatchReader(source, lambda _: True, size=256, skip_expired=False)) as reader:
        await reader.start(Progress())
        first = count = len((await reader.next(TIMEOUT_S, follow=True)).events)
        began_s = time.monotonic()
        while count <= events - 256:
            count += len((await reader.next(0.1, follow=True)).events)
        return (count - first) / (time.monotonic() - began_s)


def idle_ratio(source_of: Callable[[str], paramserver.Source], events: int, repeats: int) -> dict[str, float]:
    """Alternate between the source "busy", and the source "idle", which has one more partition without events."""
    rates: dict[str, list[float]] = {"busy": [], "idle": []}
    for _, name in itertools.product(range(repeats), rates):
        rates[name].append(asyncio.run(events_per_s(source_of(name), events)))
    busy, idle = map(statistics.median, rates.values())
    return {"events_per_s": round(busy), "with_an_idle_partition": round(idle), "ratio": results.rounded(idle / busy)}


def rates(events: int, repeats: int) -> dict[str, dict[str, float]]:
    values = [b'{"site": %d}' % event for event in range(events // 3)]
    with MockKafka() as kafka, tempfile.TemporaryDirectory() as directory:
        for name, partitions in {"busy": 3, "idle": 4}.items():
            kafka.create(name, partitions)
            Path(directory, name).mkdir()
            for partition in range(partitions):
                own = values if partition < 3 else []
                kafka.append(name, partition, own)
                Path(directory, name, f"{partition}.jsonl").write_bytes(b"".join(value + b"\n" for value in own))
        return {
            "kafka": idle_ratio(lambda name: paramserver.KafkaSource(kafka.brokers, name), 3 * len(values), repeats),
            "files": idle_ratio(lambda name: paramserver.FileSource(Path(directory, name)), 3 * len(values), repeats),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--events", default=200_000, type=int)
    parser.add_argument("--kills", default=20, type=int)
    parser.add_argument(
        "--repeats", default=9, type=int, help="the measurements of each rate, of which the median counts"
    )
    parser.add_argument("--seed", default=0, type=int)
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    counts = count_through_faults(options.events, options.kills, options.seed)
    measured = rates(options.events, options.repeats)
    about = {"command": machine.command("streams"), "machine": machine.machine(), "versions": machine.versions()}
    results.write({"benchmark": "streams", **about, "counts": counts, "rates": measured}, options.out)
    exact = not (counts["lost"] or counts["repeated"] or counts["wrong_dense"]) and counts["frozen_worker_exit_code"]
    sys.exit(0 if exact and all(one["ratio"] >= RATIO_MIN for one in measured.values()) else 1)


if __name__ == "__main__":
    main()

"""Runs the workloads of a chaos stage, and collects what they record.

There are three workloads: training on handwritten digits, the counting model (see `counting`), and a process that
checks linearizable reads (see `reader`). A plan can add a large model (see `large`), asynchronous workers
(see `asynchronous`) and `readers`. All observations come from the records that these processes write.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from paramserver.lab.chaos import counting
from paramserver.lab.chaos.lines import LineTail
from paramserver.lab.chaos.observed import (
    ASYNCHRONOUS,
    LARGE,
    SLOW,
    Digests,
    ErrorSeen,
    Observed,
    Read,
    ReaderCalls,
    Refusal,
    Worker,
)
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.cluster import Cluster, WorkerOptions, record_file
from paramserver.processes.child import Child
from paramserver.processes.errors import ProcessError
from paramserver.processes.patience import Patience

DIGITS = "digits"
COUNTING = counting.MODEL
READS = "reads"
READERS = "readers"
STEPS_FOR_EVER = 10**9
DIGESTS_MS = 400.0
POLL_S = 0.02
ONE_THREAD = dict.fromkeys(("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1")


@dataclass(slots=True)
class _Rank:
    load: str
    rank: int
    process: Child
    tail: LineTail
    seen: Worker


@dataclass(slots=True)
class Load:
    """The workload processes of one cluster. `seed` is the random seed of the digits training."""

    cluster: Cluster
    plan: FaultPlan
    seed: int
    ranks: list[_Rank] = field(default_factory=list)
    reader: Child | None = None
    seen: Observed = field(default_factory=Observed)
    _reads: LineTail | None = None
    _readers: list[Child] = field(default_factory=list)
    _reader_calls: LineTail | None = None

    # --- processes

    def start(self) -> None:
        for rank in range(self.plan.digits_ranks):
            process = self._start_digits(rank)
            self._add(DIGITS, rank, process, record_file(self.cluster.folder, rank))
        for rank in range(counting.RANKS):
            self._add(COUNTING, rank, self._start_counting(rank), self._counted(rank))
        if self.plan.large:
            self._add(LARGE, 0, self._start_large(0), self._record_of(LARGE))
        if self.plan.asynchronous_ranks:
            self._add(ASYNCHRONOUS, 0, self._start_asynchronous(0), self._record_of(ASYNCHRONOUS))
        self.tell_nodes()
        self.reader = self.cluster.start_child(
            "reader",
            [
                *_module("reader"), "--servers", self.cluster.endpoints, "--nodes", str(self._nodes),
                "--record", str(self._reader_record), "--counted", *map(str, map(self._counted, range(counting.RANKS))),
                "--digits", DIGITS, "--pace-ms", str(self.plan.reads_pace_ms),
                "--raw-pace-ms", str(self.plan.node_reads_pace_ms), "--digests-ms", str(DIGESTS_MS),
            ],
            ONE_THREAD,
        )  # fmt: skip
        self._reads = LineTail(self._reader_record)
        self._readers = [self._start_reader(number) for number in range(self.plan.readers)]
        self._reader_calls = LineTail(self._record_of(READERS))

    def restart(self, load: str, rank: int) -> None:
        """Restart a killed worker with its previous session and record files, and the current server addresses."""
        slow = {LARGE: self._start_large, ASYNCHRONOUS: self._start_asynchronous}
        self.find(load, rank).process = {DIGITS: self._start_digits, COUNTING: self._start_counting, **slow}[load](rank)

    def next_to_kill(self) -> tuple[str, int] | None:
        """Return the workload and the rank that `kill_worker` must choose, or None for a random one."""
        return None

    def find(self, load: str, rank: int) -> _Rank:
        return next(one for one in self.ranks if (one.load, one.rank) == (load, rank))

    def stop(self) -> None:
        for one in self.ranks:
            one.process.kill()
        for reader in filter(None, (self.reader, *self._readers)):
            reader.kill()
        self.poll_records()

    def tell_nodes(self) -> None:
        """Write the current server addresses to the file from which the reader process gets them."""
        new = self._nodes.with_suffix(".new")
        new.write_text(json.dumps(self.cluster.addresses))
        new.rename(self._nodes)

    def _start_digits(self, rank: int) -> Child:
        return self.cluster.start_worker(
            WorkerOptions(
                rank=rank, ranks=self.plan.digits_ranks, steps=STEPS_FOR_EVER, model_name=DIGITS, seed=self.seed,
                device="numpy", flags=(f"--pace-ms={self.plan.digits_pace_ms}",),
            )
        )  # fmt: skip

    def _start_counting(self, rank: int) -> Child:
        line = [*_module("counter"), "--servers", self.cluster.endpoints, "--rank", str(rank)]
        line += ["--session", str(self.cluster.folder / f"counting-{rank}.session")]
        line += ["--record", str(self._counted(rank)), "--pace-ms", str(self.plan.counting_pace_ms)]
        return self.cluster.start_child(f"counting {rank}", line, ONE_THREAD)

    def _start_large(self, rank: int) -> Child:
        arguments = self.cluster.endpoints, LARGE, self._record_of(LARGE), self.plan.model_mb, self.plan.table_mb
        return self.cluster.start_child(f"{LARGE} {rank}", [*_module("large"), *map(str, arguments)], ONE_THREAD)

    def _start_asynchronous(self, rank: int) -> Child:
        arguments = self.cluster.endpoints, ASYNCHRONOUS, self._record_of(ASYNCHRONOUS), self.plan.asynchronous_ranks
        command = [*_module("asynchronous"), *map(str, arguments)]
        return self.cluster.start_child(f"{ASYNCHRONOUS} {rank}", command, ONE_THREAD)

    def _start_reader(self, number: int) -> Child:
        line = [*_module("readers"), "--servers", self.cluster.endpoints, "--number", str(number)]
        line += ["--record", str(self._record_of(READERS)), "--pushed", str(self._record_of(ASYNCHRONOUS))]
        line += ["--timeout-ms", str(self.plan.readers_timeout_ms), "--pace-ms", str(self.plan.readers_pace_ms)]
        return self.cluster.start_child(f"{READERS} {number}", line, ONE_THREAD)

    def _record_of(self, load: str) -> Path:
        return self.cluster.folder / f"{load}-0.record"

    def _add(self, load: str, rank: int, process: Child, record: Path) -> None:
        self.ranks.append(_Rank(load, rank, process, LineTail(record), self.seen.worker(load, rank)))

    def _counted(self, rank: int) -> Path:
        return self.cluster.folder / f"counting-{rank}.record"

    @property
    def _nodes(self) -> Path:
        return self.cluster.folder / "nodes.json"

    @property
    def _reader_record(self) -> Path:
        return self.cluster.folder / "reader.record"

    # --- observations

    def poll_records(self) -> Observed:
        """Read the new lines of all records, and return all observations so far."""
        for one in self.ranks:
            for line in one.tail.read():
                match line["event"]:
                    case "step":
                        one.seen.completed(
                            line["step"], line["time"], line.get("missing", 0), line.get("extra", 0)
                        )  # fmt: skip
                    case "push":
                        one.seen.pushed = max(one.seen.pushed, line["step"] + 1)
                    case "differs":
                        self.seen.differences.append((line["time"], line["what"]))
                    case "changed":
                        self.seen.changed_s = line["time"]
                    case "error":
                        one.seen.errors.append(ErrorSeen(line["time"], line["name"], line["cause"]))
        for line in self._reads.read() if self._reads is not None else ():
            match line["event"]:
                case "read":
                    self.seen.reads.append(
                        Read(line["begun"], line["time"], line["node"], line["behind"], line["missing"], line["extra"])
                    )
                case "refused":
                    self.seen.refusals.append(Refusal(line["begun"], line["time"], line["node"], line["name"]))
                case "digests":
                    self.seen.digests.append(Digests(line["time"], tuple(line["versions"]), tuple(line["digests"])))
        for line in self._reader_calls.read() if self._reader_calls is not None else ():
            counts = line["reader"], line["reads"], line["calls"], tuple(line["errors"])
            worst = line["latency_ms"], line["staleness_ms"]
            self.seen.reader_calls.append(ReaderCalls(line["time"], *counts, *worst, line["went_back"]))
        return self.seen

    def await_steps(self, count: int, since_s: float, timeout_s: float, *, large: int = 1) -> bool:
        """Wait until every rank has completed `count` steps since `since_s`, or `large` steps for a slow workload.

        Returns False on timeout. Raises ProcessError if a workload process exits unexpectedly.
        """
        return self._await(
            lambda: all(one.seen.count(since_s) >= (large if one.load in SLOW else count) for one in self.ranks),
            timeout_s,
        )

    def await_reads(self, since_s: float, timeout_s: float) -> bool:
        """Wait like `await_steps` until the reader has recorded a read and the digests of the digits model."""
        return self._await(
            lambda: (
                any(read.ended_s >= since_s for read in reversed(self.seen.reads))
                and any(sample.time_s >= since_s for sample in reversed(self.seen.digests))
            ),
            timeout_s,
        )

    def await_readers(self, since_s: float, timeout_s: float) -> bool:
        """Wait like `await_steps` until each of the `readers` has had a successful lookup."""
        count = len(self._readers)
        return not count or self._await(lambda: len(self.seen.served_readers(since_s)) == count, timeout_s)

    def _await(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        patience = Patience(timeout_s + self.plan.extra_s)
        while True:
            self.check()
            self.poll_records()
            if condition():
                return True
            if patience.over:
                return False
            time.sleep(POLL_S)

    def check(self) -> None:
        """Raise ProcessError if a workload process has exited for any reason other than SIGKILL."""
        for one in self.ranks:
            if not one.process.running and one.process.code != -9:
                raise ProcessError(
                    f"{one.load} rank {one.rank} exited with {one.process.code}",
                    f"last lines of {one.process.log}:\n{one.process.last_words()}",
                )
        for reader in filter(None, (self.reader, *self._readers)):
            if not reader.running and reader.code != -9:
                raise ProcessError(f"the reader exited with {reader.code}", reader.last_words())


def _module(name: str) -> list[str]:
    return [sys.executable, "-m", f"paramserver.lab.chaos.{name}"]

"""Checks that linearizable reads are never stale during a chaos run.

The process reads the counting model (see `counting`) through the public client, and also directly from each node. It
reads from paused and partitioned nodes too, because a deposed leader must not respond.

Before each read, the process notes which steps were acknowledged to any worker, and the newest versions that earlier
reads returned. The response must contain all those steps and be at least as new as those versions.

The process also periodically pulls the model that trains on handwritten digits, and records the digests of its blocks.
"""

from __future__ import annotations

import argparse
import json
import os
import threading
import time
from pathlib import Path

import paramserver
from paramserver.common.checksum import digest
from paramserver.errors import NotFound, ParameterServerError, Unavailable
from paramserver.lab import raw
from paramserver.lab.chaos import counted_rows, counting
from paramserver.lab.chaos.counting import Array
from paramserver.lab.chaos.lines import Lines, LineTail
from paramserver.processes.patience import Patience
from paramserver.worker.api.model.model import Model
from paramserver.worker.api.model.tables import TableRows

CONNECT_S = 60.0
CALL_S = 1.0
RAW_CALL_S = 0.5
"""The timeout of a direct read. It is short, so that a waiting read is soon replaced by a new one. The new read is a
stricter check, because each read must include all updates that were acknowledged before it began.
"""


class Known:
    """Tracks the steps that workers pushed and completed, and the versions that reads returned. It is thread-safe."""

    def __init__(self, records: list[Path]) -> None:
        self._lock = threading.Lock()
        self._tails = [LineTail(path) for path in records]
        self._completed = [0] * len(records)
        self._pushed = [0] * len(records)
        self._newest = [0] * counting.BLOCKS

    def sample_progress(self) -> tuple[list[int], list[int], list[int]]:
        """Return the acknowledged and attempted steps per rank, and the newest version read per block."""
        with self._lock:
            for rank, tail in enumerate(self._tails):
                for line in tail.read():
                    if line["event"] == "step":
                        self._completed[rank] = max(self._completed[rank], line["step"] + 1)
                    elif line["event"] == "push":
                        self._pushed[rank] = max(self._pushed[rank], line["step"] + 1)
            acknowledged, attempted = counting.bounds(self._completed, self._pushed)
            return acknowledged, attempted, list(self._newest)

    def saw(self, versions: dict[int, int]) -> None:
        with self._lock:
            for block, version in versions.items():
                self._newest[block] = max(self._newest[block], version)


class Probe:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.lines = Lines(options.record)
        self.known = Known(options.counted)

    def judge(
        self, begun_s: float, node: int, before: tuple[list[int], list[int], list[int]],
        blocks: dict[int, tuple[int, Array]], rows: TableRows | None = None,
    ) -> None:  # fmt: skip
        """Check a read and record the outcome. `before` is what `Known.sample_progress` returned when the read began.

        `node` is 0 for a read through the public client. `rows` are the table rows near the acknowledged version.
        """
        acknowledged, _, newest = before
        ended_s = time.monotonic()
        self.known.saw({block: version for block, (version, _) in blocks.items()})
        _, attempted, _ = self.known.sample_progress()
        count = counting.check_all([values for _, values in blocks.values()], acknowledged, attempted)
        behind = sum(version < max(acknowledged[0], newest[block]) for block, (version, _) in blocks.items())
        if rows is not None:
            keys = counted_rows.keys_around(acknowledged[0])
            count += counted_rows.check(keys, rows[counted_rows.NAME], rows.version)
            behind += rows.version < acknowledged[0]
        self.lines.write(
            "read", ended_s, begun=begun_s, node=node, behind=behind, missing=count.missing, extra=count.extra,
            versions=[version for version, _ in blocks.values()],
        )  # fmt: skip

    def refused(self, begun_s: float, node: int, name: str, why: str) -> None:
        self.lines.write("refused", begun=begun_s, node=node, name=name, why=why)

    def public(self, model: Model) -> None:
        """Read through the public client in an endless loop."""
        while True:
            before, begun_s = self.known.sample_progress(), time.monotonic()
            keys = {counted_rows.NAME: counted_rows.keys_around(before[0][0])}
            try:
                weights = model.pull(consistency=paramserver.LINEARIZABLE, timeout=CALL_S)
                rows = model.tables.lookup(keys, consistency=paramserver.LINEARIZABLE, timeout=CALL_S)
            except ParameterServerError as error:
                self.refused(begun_s, 0, type(error).__name__, error.cause)
            else:
                values = weights["counts"].reshape(counting.BLOCKS, counting.BLOCK_ELEMENTS)
                blocks = {at: (weights.versions[at], values[at]) for at in range(len(values))}
                self.judge(begun_s, 0, before, blocks, rows)
            time.sleep(self.options.pace_ms / 1000)

    def each_node(self, node: int, address: str) -> None:
        """Read directly from one node until it leaves the cluster or changes its address."""
        nodes = raw.Nodes(self.addresses())
        while True:
            try:
                model = raw.Model(nodes, counting.MODEL)
            except raw.Failed as failed:
                self.refused(time.monotonic(), node, failed.code, str(failed))
                nodes.addresses.update(self.addresses())
            else:
                break
        turn = 0
        while self.addresses().get(node) == address:
            turn += 1
            group = model.groups[turn % len(model.groups)]
            before, begun_s = self.known.sample_progress(), time.monotonic()
            try:
                found = model.pull(node, group, RAW_CALL_S, min_version=0, linearizable=True)
            except raw.Failed as failed:
                self.refused(begun_s, node, failed.code, str(failed))
                # The group may have moved, so refresh the placement.
                if failed.code in ("FAILED_PRECONDITION", "NOT_FOUND"):
                    nodes.addresses.update(self.addresses())
                    try:
                        model.describe()
                    except raw.Failed:
                        pass
            else:
                self.judge(begun_s, node, before, found)
            time.sleep(self.options.raw_pace_ms / 1000)
        nodes.close()

    def digests(self, model: Model) -> None:
        """Record the current versions and digests of the digits model's blocks in an endless loop."""
        elements = model.spec.block_bytes // 4
        while True:
            try:
                weights = model.pull(min_version=0, timeout=CALL_S)
            except ParameterServerError:
                pass
            else:
                flat = weights.flat
                found = [
                    digest([flat[start : start + elements].data.cast("B")]).hex()
                    for start in range(0, len(flat), elements)
                ]
                self.lines.write("digests", versions=list(weights.versions), digests=found)
            time.sleep(self.options.digests_ms / 1000)

    def addresses(self) -> dict[int, str]:
        return {int(node): address for node, address in json.loads(self.options.nodes.read_text()).items()}

    def run(self) -> None:
        with paramserver.connect(self.options.servers, timeout=CONNECT_S) as client:
            counts = existing(client, counting.MODEL)
            threading.Thread(target=self.public, args=(counts,), daemon=True).start()
            if self.options.digits:
                digits = existing(client, self.options.digits)
                threading.Thread(target=self.digests, args=(digits,), daemon=True).start()
            self.lines.write("start")
            watched: dict[int, str] = {}
            while True:
                for node, address in self.addresses().items():
                    if watched.get(node) != address:
                        watched[node] = address
                        threading.Thread(target=self.each_node, args=(node, address), daemon=True).start()
                time.sleep(0.2)


def existing(client: paramserver.Client, name: str) -> Model:
    """Wait until a worker has created the model, and open it for reading."""
    patience = Patience(CONNECT_S)
    while True:
        try:
            return client.model(name, timeout=CONNECT_S)
        except NotFound, Unavailable:
            if patience.over:
                raise
            time.sleep(0.05)


def _end_all(failed: threading.ExceptHookArgs) -> None:
    """Exit the process when a thread fails. Otherwise, that thread's checks would stop unnoticed."""
    threading.__excepthook__(failed)
    os._exit(1)


def main() -> None:
    threading.excepthook = _end_all
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", required=True)
    parser.add_argument("--nodes", type=Path, required=True, help="JSON file with the current address of each node")
    parser.add_argument("--record", type=Path, required=True)
    parser.add_argument("--counted", type=Path, nargs="+", required=True, help="records of the counting ranks")
    parser.add_argument("--digits", default="", help="the model whose digests are taken")
    parser.add_argument("--pace-ms", type=float, required=True)
    parser.add_argument("--raw-pace-ms", type=float, required=True)
    parser.add_argument("--digests-ms", type=float, required=True)
    Probe(parser.parse_args()).run()


if __name__ == "__main__":
    main()

"""One server or worker of the floor.

Workers stripe their gradients over three servers. A block's leader checksums and sums it, and sends the sum to both
followers. Each server logs and syncs the sum, and applies it with paramserver's optimizer. The leader returns the
weights once it and one follower have synced. There are no headers, elections, sessions, retries or snapshots.
"""

from __future__ import annotations

import argparse
import os
import queue
import socket
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from pathlib import Path

import numpy as np

from benchmarks.push_pull.case import LEARNING_RATE, SEED, Case
from benchmarks.push_pull.disk import BATCH_BYTES, Log, aligned
from benchmarks.push_pull.pacing import Pace
from paramserver.common.checksum import crc32c
from paramserver.numerics import optimizers
from paramserver.numerics.optimizers.interface import Checksum, Update

SERVERS, BLOCK_BYTES = 3, 512 << 10
CHECKED_STEP = 2
"""After this step of the warm-up, each worker checks one block of each server."""


class Block:
    """One replica of a block. `busy` is held from the arrival of a sum until it has been applied."""

    def __init__(self, case: Case, leader: int) -> None:
        self.leader, self.busy, self._workers = leader, threading.Lock(), case.workers
        self._optimizer = getattr(optimizers, case.optimizer)(LEARNING_RATE)
        self.sum, self.weights, self._spare = (aligned(BLOCK_BYTES) for _ in range(3))
        self._slots = tuple(aligned(BLOCK_BYTES) for _ in self._optimizer.slots)
        self._scalars = tuple(self._optimizer.scalars.values())

    def apply(self) -> None:
        update = Update(
            weights=self.weights,
            gradient=self.sum,
            count=self._workers,
            slots=self._slots,
            scalars=self._scalars,
            out=self._spare,
            slots_out=self._slots,
            checksum=Checksum(),
        )
        self._scalars = self._optimizer.update(update)
        self.weights, self._spare = self._spare, self.weights


def connect(directory: Path, server: int, source: int) -> socket.socket:
    """Connect to a server. A `source` is a server's number, or `SERVERS` plus a rank."""
    path = directory / f"{server}.port"
    while not (path.exists() and (port := path.read_text())):
        time.sleep(0.02)
    link = socket.create_connection(("127.0.0.1", int(port)))
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    link.sendall(bytes([source]))
    return link


def receive(link: socket.socket, values: np.ndarray) -> None:
    rest = data = values.data.cast("B")
    while rest:  # The SIGSTOP between two turns can shorten a read.
        if not (count := link.recv_into(rest, 0, socket.MSG_WAITALL)):
            raise ConnectionError("another process of the floor has exited")
        rest = rest[count:]
    crc32c(data)


def start(loop: Callable[..., None], *arguments: int) -> None:
    """Run `loop` in a thread. Its failure ends the process, so that the benchmark reports it."""

    def run() -> None:
        try:
            loop(*arguments)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=run, daemon=True).start()


class Server:
    def __init__(self, case: Case, directory: Path, me: int) -> None:
        self._me, self._peers = me, [(me + 1) % SERVERS, (me + 2) % SERVERS]
        self._blocks = [Block(case, number % SERVERS) for number in range(case.model_bytes // BLOCK_BYTES)]
        self._log = Log(os.open(directory / f"{me}.wal", os.O_CREAT | os.O_WRONLY, 0o600))
        self._to_log: queue.SimpleQueue[Block] = queue.SimpleQueue()
        self._to_return: queue.SimpleQueue[Block] = queue.SimpleQueue()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            (directory / f"{me}.port").write_text(str(listener.getsockname()[1]))
            self._followers = [connect(directory, peer, me) for peer in self._peers]
            accepted = [listener.accept()[0] for _ in range(len(self._peers) + case.workers)]
        self._sources = {link.recv(1)[0]: link for link in accepted}
        self._workers = [self._sources[SERVERS + rank] for rank in range(case.workers)]

    def run(self) -> None:
        start(self._lead)
        start(self._respond)
        for peer in self._peers:
            start(self._follow, peer)
        while True:
            batch = [self._to_log.get()]
            while not self._to_log.empty() and len(batch) * BLOCK_BYTES < BATCH_BYTES:
                batch.append(self._to_log.get())
            self._log.append([block.sum for block in batch])
            for block in batch:
                if block.leader == self._me:
                    self._to_return.put(block)
                elif block.leader == self._peers[1]:  # This server is that leader's first follower.
                    self._sources[block.leader].sendall(b"k")
            for block in batch:
                if block.leader != self._me:
                    block.apply()
                    block.busy.release()

    def _lead(self) -> None:
        gradient = aligned(BLOCK_BYTES)
        for block in cycle(self._blocks[self._me :: SERVERS]):
            block.busy.acquire()
            receive(self._workers[0], block.sum)
            for link in self._workers[1:]:
                receive(link, gradient)
                block.sum += gradient
            crc32c(block.sum.data.cast("B"))
            self._to_log.put(block)
            for link in self._followers:
                link.sendall(block.sum.data)

    def _follow(self, leader: int) -> None:
        for block in cycle(self._blocks[leader::SERVERS]):
            block.busy.acquire()
            receive(self._sources[leader], block.sum)
            self._to_log.put(block)

    def _respond(self) -> None:
        while self._followers[0].recv(1):
            block = self._to_return.get()
            block.apply()
            block.busy.release()
            for link in self._workers:
                link.sendall(block.weights.data)


def gradient_of(rank: int, blocks: int) -> np.ndarray:
    return np.random.default_rng(SEED + rank).standard_normal((blocks, BLOCK_BYTES // 4), np.float32)


def check(case: Case, weights: np.ndarray) -> None:
    """Raise unless these first blocks equal the result of a single process."""
    for number, received in enumerate(weights):
        block = Block(case, number)
        for rank in range(case.workers):
            block.sum += gradient_of(rank, number + 1)[number]
        for _ in range(CHECKED_STEP + 1):
            block.apply()
        np.testing.assert_array_equal(received, block.weights)


def work(case: Case, directory: Path, rank: int, pace: Pace) -> None:
    links = [connect(directory, server, SERVERS + rank) for server in range(SERVERS)]
    gradient = gradient_of(rank, case.model_bytes // BLOCK_BYTES)
    weights = np.zeros_like(gradient)

    def push(leader: int) -> None:
        for block in gradient[leader::SERVERS]:
            crc32c(block.data.cast("B"))
            links[leader].sendall(block.data)

    def pull(leader: int) -> None:
        for block in weights[leader::SERVERS]:
            receive(links[leader], block)

    with ThreadPoolExecutor(2 * SERVERS) as pool:
        for step in pace.steps():
            for transfer in [pool.submit(move, leader) for move in (push, pull) for leader in range(SERVERS)]:
                transfer.result()
            if step == CHECKED_STEP:
                check(case, weights[:SERVERS])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for flag in ("--model-mb", "--workers", "--server", "--rank"):
        parser.add_argument(flag, type=int)
    for flag in ("--directory", "--gate", "--record"):
        parser.add_argument(flag, type=Path)
    parser.add_argument("--optimizer")
    options = parser.parse_args()
    case = Case(model_mb=options.model_mb, workers=options.workers, optimizer=options.optimizer)
    if options.rank is None:
        Server(case, options.directory, options.server).run()
    else:
        work(case, options.directory, options.rank, Pace(options.gate, options.record))


if __name__ == "__main__":
    main()

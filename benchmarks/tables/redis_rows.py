"""Redis with MGET, Adagrad in the worker, and MSET. If two workers update one row, one update is lost.

A value is a row's weights and squares. NumPy lays out the commands and hiredis parses the responses, so that Python is
not the limit.
"""

from __future__ import annotations

import socket
from typing import Any

import hiredis
import numpy as np
import torch

from benchmarks.tables.torch_rpc import Deduplicating
from benchmarks.tables.workload import DIM, EPSILON, RATE, initial
from paramserver.numerics.tables.keys import as_items


class Redis(Deduplicating):
    def __init__(self, rank: int, workers: int, port: str) -> None:
        torch.set_num_threads(1)
        self._socket = socket.create_connection(("127.0.0.1", int(port)))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader, self._buffer = hiredis.Reader(), bytearray(1 << 20)

    def _command(self, name: bytes, *columns: np.ndarray) -> Any:
        """The arguments are the first item of each column, then the second of each, and so on."""
        parts = [part for one in columns for part in (np.bytes_(b"$%d\r\n" % one.itemsize), one, np.bytes_(b"\r\n"))]
        records = np.empty(len(columns[0]), [(f"f{place}", part.dtype) for place, part in enumerate(parts)])
        for place, part in enumerate(parts):
            records[f"f{place}"] = part
        self._socket.sendall(b"*%d\r\n$%d\r\n%s\r\n" % (1 + len(records) * len(columns), len(name), name))
        self._socket.sendall(records.view(np.uint8))
        while (response := self._reader.gets()) is False:
            if not (count := self._socket.recv_into(self._buffer)):
                raise ConnectionError("Redis closed the connection")
            self._reader.feed(self._buffer, 0, count)
        if isinstance(response, Exception):
            raise response
        return response

    def lookup(self, keys: torch.Tensor) -> torch.Tensor:
        values = self._command(b"MGET", keys.numpy())
        known = np.fromiter(map(bool, values), bool, len(keys))
        self._state = np.zeros((len(keys), 2 * DIM), np.float32)
        as_items(self._state)[known] = np.frombuffer(b"".join(filter(None, values)), f"V{8 * DIM}")
        self._state[~known, :DIM] = initial(keys.numpy()[~known])
        return torch.from_numpy(self._state[:, :DIM].copy())

    def update(self, keys: torch.Tensor, gradients: torch.Tensor) -> None:
        weights, squares = torch.from_numpy(self._state).split(DIM, dim=1)
        squares.addcmul_(gradients, gradients)
        weights.addcdiv_(gradients, squares.sqrt().add_(EPSILON), value=-RATE)
        self._command(b"MSET", keys.numpy(), as_items(self._state))

"""Measures the progress of a server's recovery, and reports it to callers until the server's services exist."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from typing import Any

import grpc
import grpc.aio

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import Payload
from paramserver.consensus.runtime.interface import APPLY_THREAD
from paramserver.consensus.storage.interface import File, FileSystem
from paramserver.server.rpc.calls import abort
from paramserver.wire.awaited import RECOVERED_BYTES


class RecoveryMeter(grpc.aio.ServerInterceptor):
    """Counts the bytes of recovery work, and rejects every call with that count while `starting` is set.

    The count covers opening the log, loading snapshots, replaying entries from disk, and receiving snapshots. It does
    not grow during normal training, or when a failed snapshot transfer is repeated.
    """

    def __init__(self, node: int) -> None:
        self._node = node
        self.starting = True
        self.read_bytes = self.received_bytes = 0
        self.receiving: dict[str, int] = {}
        """The highest offset that an unfinished transfer has reached, by the group's snapshot directory."""

    def total(self) -> int:
        return self.read_bytes + self.received_bytes

    def around(self, filesystem: FileSystem) -> FileSystem:
        return _FileSystem(filesystem, self)

    async def intercept_service(self, continuation: Any, handler_call_details: grpc.HandlerCallDetails) -> Any:
        if self.starting:
            return grpc.stream_stream_rpc_method_handler(self._reject)
        return await continuation(handler_call_details)

    async def _reject(self, _requests: Any, context: Any) -> None:
        message = f"node {self._node} is starting: it has read {self.total() / 1e6:,.0f} MB of its log"
        refusal = Refusal(Reason.NOT_READY, message, field=RECOVERED_BYTES, version=self.total())
        await abort(context, refusal)


class _Wrapper:
    def __init__(self, inner: Any, meter: RecoveryMeter, path: str = "") -> None:
        self._inner, self._meter, self._path = inner, meter, path

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


class _FileSystem(_Wrapper):
    def open(self, path: str, *, create: bool = False) -> File:
        kind = _ReceivedFile if path.endswith(".receiving") else _File
        return kind(self._inner.open(path, create=create), self._meter, path)

    def rename(self, source: str, target: str) -> None:
        self._inner.rename(source, target)
        self._meter.receiving.pop(os.path.dirname(source), None)


class _File(_Wrapper):
    def pread(self, length: int, offset: int) -> bytes:
        data: bytes = self._inner.pread(length, offset)
        if self._meter.starting or threading.current_thread().name.endswith(APPLY_THREAD):
            self._meter.read_bytes += len(data)
        return data


class _ReceivedFile(_File):
    def pwrite(self, buffers: Sequence[Payload], offset: int) -> None:
        self._inner.pwrite(buffers, offset)
        meter, directory = self._meter, os.path.dirname(self._path)
        if (further := offset - meter.receiving.get(directory, 0)) > 0:
            meter.received_bytes += further
            meter.receiving[directory] = offset

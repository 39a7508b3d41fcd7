"""Copies many tensors between an accelerator and the host, one bucket at a time.

A bucket holds tensors with the same device and dtype, and is copied as one flat tensor.

For CUDA, the host memory is pinned and the copy runs on a separate stream. Neither the host nor the script's kernels
have to wait for it. PyTorch's allocators reuse a bucket's memory only after the copy has finished. Other devices, such
as MPS, copy each bucket synchronously.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from dataclasses import dataclass, field
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common import internals

BUCKET_BYTES = 8 << 20
"""The maximum size of a bucket. A larger tensor gets a bucket to itself."""


def current_stream(device: torch.device) -> Any:
    """Return the device's current CUDA stream, or None if it is not a CUDA device."""
    return torch.cuda.current_stream(device) if device.type == "cuda" else None


@functools.cache
def _copy_stream(device: torch.device) -> Any:
    return torch.cuda.Stream(device)


@contextlib.contextmanager
def _copying(device: torch.device) -> Iterator[Any]:
    """Make the device's copy stream the current stream.

    The device is selected first. Otherwise, restoring the previous stream would create a CUDA context on whichever
    device was current.
    """
    with torch.cuda.device(device), torch.cuda.stream(stream := _copy_stream(device)):
        yield stream


def _host_memory(elements: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    if device.type != "cuda":
        return torch.empty(elements, dtype=dtype, device="cpu")
    with torch.cuda.device(device):
        return torch.empty(elements, dtype=dtype, device="cpu", pin_memory=True)


def _views(flat: torch.Tensor, shapes: list[torch.Size]) -> list[torch.Tensor]:
    parts = flat.split([shape.numel() for shape in shapes])
    return [part.view(shape) for part, shape in zip(parts, shapes, strict=True)]


# --- from a device to the host


class _Download:
    """Starts copying one bucket to the host. The copy sees all work that is already queued on the current stream."""

    def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
        flat = torch.cat([tensor.detach().reshape(-1) for tensor in tensors.values()])
        self.device = device = flat.device
        host, self._done = _host_memory(len(flat), flat.dtype, device), None
        if (producer := current_stream(device)) is None:
            host.copy_(flat)
        else:
            with _copying(device) as stream:
                stream.wait_stream(producer)
                host.copy_(flat, non_blocking=True)
                flat.record_stream(stream)
                self._done = stream.record_event(torch.cuda.Event(blocking=True))
        self.values = dict(zip(tensors, _views(host, [tensor.shape for tensor in tensors.values()]), strict=True))
        """The host copies of the tensors. They are valid only after `wait` has returned."""

    def wait(self) -> None:
        if self._done is not None:
            with torch.cuda.device(self.device):
                self._done.synchronize()


def _downloads(tensors: Mapping[str, torch.Tensor]) -> Iterator[_Download]:
    filling: dict[tuple[torch.device, torch.dtype], tuple[dict[str, torch.Tensor], int]] = {}
    for name, tensor in tensors.items():
        bucket, size = filling.get(kind := (tensor.device, tensor.dtype), ({}, 0))
        if bucket and size + tensor.nbytes > BUCKET_BYTES:
            yield _Download(bucket)
            bucket, size = {}, 0
        bucket[name] = tensor
        filling[kind] = bucket, size + tensor.nbytes
    for bucket, _ in filling.values():
        yield _Download(bucket)


def to_host(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the tensors in host memory, synchronizing once with each device. CPU tensors are not copied."""
    found = {name: tensor.detach() for name, tensor in tensors.items()}
    last = {}
    for download in _downloads({name: tensor for name, tensor in found.items() if not tensor.is_cpu}):
        found.update(download.values)
        last[download.device] = download
    for download in last.values():
        download.wait()
    return found


def copy_to_host(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copy each (host target, values) pair, synchronizing once with each device."""
    targets, on_devices = list[torch.Tensor](), {}
    for target, values in pairs:
        if values.is_cpu:
            target.copy_(values)
        else:
            on_devices[str(len(targets))] = values
            targets.append(target)
    for target, values in zip(targets, to_host(on_devices).values(), strict=True):
        target.copy_(values)


class HostCopier:
    """Copies tensors to the host without blocking the caller. A background thread waits for each bucket in turn."""

    def __init__(self) -> None:
        self._thread = futures.ThreadPoolExecutor(1, "paramserver-copies")  # The thread starts on first use.
        self._started: list[futures.Future[None]] = []

    def start(self, tensors: Mapping[str, torch.Tensor], take: Callable[[str, torch.Tensor], None]) -> None:
        """Start copying the tensors.

        The background thread calls `take(name, values)` for each tensor. `values` is valid only during that call.
        """
        for download in _downloads(tensors):
            self._started.append(self._thread.submit(self._deliver, download, take))

    @staticmethod
    def _deliver(download: _Download, take: Callable[[str, torch.Tensor], None]) -> None:
        download.wait()
        for name, values in download.values.items():
            take(name, values)

    def wait(self, *, quiet: bool = False) -> None:
        """Wait for all copies. Unless `quiet` is set, raise the first error from a copy or from its `take` callback."""
        if self._started:
            futures.wait(self._started)
            started, self._started = self._started, []
            for future in () if quiet else started:
                future.result()

    def close(self) -> None:
        self._thread.shutdown()


# --- from the host to a device


@dataclass
class _Filling:
    """A bucket that is being filled in host memory, and the device tensors that will receive its values."""

    host: torch.Tensor
    used: int = 0
    targets: list[torch.Tensor] = field(default_factory=list)


class Upload:
    """Copies host values into tensors without blocking the host. Later work on the current stream sees the values."""

    def __init__(self) -> None:
        self._filling: dict[tuple[torch.device, torch.dtype], _Filling] = {}

    def add(self, target: torch.Tensor, values: torch.Tensor) -> None:
        """Schedule a copy of `values` into `target`. The copy starts in `finish` at the latest.

        The caller may overwrite `values` as soon as this method returns.
        """
        if target.is_cpu:
            target.copy_(values)
            return
        kind, elements = (target.device, target.dtype), target.numel()
        if kind in self._filling and self._filling[kind].used + elements > len(self._filling[kind].host):
            self._send(self._filling.pop(kind))
        if kind not in self._filling:
            capacity = max(elements, BUCKET_BYTES // target.element_size())
            self._filling[kind] = _Filling(_host_memory(capacity, target.dtype, target.device))
        bucket = self._filling[kind]
        bucket.host[bucket.used : bucket.used + elements].view(target.shape).copy_(values)
        bucket.used += elements
        bucket.targets.append(target)

    def finish(self) -> None:
        while self._filling:
            self._send(self._filling.popitem()[1])

    @staticmethod
    def _send(bucket: _Filling) -> None:
        host, device = bucket.host[: bucket.used], bucket.targets[0].device
        if (consumer := current_stream(device)) is None:
            flat = host.to(device)
        else:
            with _copying(device) as stream:
                flat = host.to(device, non_blocking=True)
            consumer.wait_stream(stream)
            flat.record_stream(consumer)
        internals.copy_each(bucket.targets, _views(flat, [target.shape for target in bucket.targets]))


def to_device(values: torch.Tensor, device: torch.device, dtype: torch.dtype | None = None) -> torch.Tensor:
    """Return `values.to(device, dtype)` for a host tensor, without waiting for a CUDA device."""
    if device.type != "cuda":
        return values.to(device, dtype)
    host = _host_memory(values.numel(), dtype or values.dtype, device).view(values.shape)
    return host.copy_(values).to(device, non_blocking=True)

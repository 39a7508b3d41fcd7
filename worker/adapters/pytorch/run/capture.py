"""Copies a rank's share of the state into host memory, between two iterations (J3 boundary-capture).

The ranks fingerprint their tensors and exchange the fingerprints. This shows which tensors they have in common, and
whether replicas of a parameter have diverged (J4 good-versions).
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import torch

from paramserver.common.checksum import digest
from paramserver.worker.adapters.pytorch.common.fingerprint import fingerprints
from paramserver.worker.adapters.pytorch.common.process_group import check_supported, is_sharded, local_part
from paramserver.worker.adapters.pytorch.resume.nested import TENSOR, replace_tensors, tensors_in
from paramserver.worker.adapters.pytorch.resume.objects import Stateful
from paramserver.worker.api import plain_data
from paramserver.worker.api.group import WorkerGroup
from paramserver.worker.device.arrays import bytes_of
from paramserver.worker.errors import FailedPrecondition, InvalidArgument, NonFinite
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.runs.manifest import Division, StoredTensor

K = TypeVar("K")
Region = tuple[tuple[int, ...], tuple[int, ...]]

_KEPT = "nothing was stored, and the previous version is kept"


def _on_host(vectors: Mapping[K, torch.Tensor]) -> dict[K, torch.Tensor]:
    """Copy small vectors of one type to the CPU, with one wait per device."""
    found: dict[K, torch.Tensor] = {}
    for device in {one.device for one in vectors.values()}:
        own = {key: one for key, one in vectors.items() if one.device == device}
        found.update(zip(own, torch.cat(list(own.values())).cpu().split(list(map(len, own.values()))), strict=True))
    return found


def blob_keys(tensors: Mapping[K, torch.Tensor]) -> dict[K, str]:
    """Return a key for the contents of this rank's part of each tensor."""
    parts: dict[Any, torch.Tensor] = {key: local_part(one) for key, one in tensors.items()}
    found: dict[Any, Any] = fingerprints({key: one for key, one in parts.items() if one.numel()})
    sums = _on_host({key: one for key, one in found.items() if not isinstance(one, bytes)})
    found |= {key: digest([one.numpy().data, b"%d" % parts[key].nbytes]) for key, one in sums.items()}
    return {key: found.get(key, b"").hex() for key in tensors}


def sharded_dims(tensor: Any) -> tuple[int | None, ...]:
    return tuple(one.dim if one.is_shard() else None for one in tensor.placements)


def region(shape: Sequence[int], mesh: Any = None, dims: Sequence[int | None] = ()) -> Region:
    """Return the first index and the shape of this rank's part of a tensor. Without a mesh, that is all of it."""
    start, size = [0] * len(shape), list(shape)
    for axis, dim in enumerate(dims):
        if dim is not None:
            chunk = -(-size[dim] // mesh.shape[axis])
            skipped = min(chunk * mesh.get_coordinate()[axis], size[dim])
            start[dim], size[dim] = start[dim] + skipped, min(chunk, size[dim] - skipped)
    return tuple(start), tuple(size)


def _described(tensor: Any, blob: str) -> StoredTensor:
    part, dims = local_part(tensor), sharded_dims(tensor) if is_sharded(tensor) else None
    start, size = region(tensor.shape, tensor.device_mesh, dims) if dims else region(tensor.shape)
    strides = None if part.is_contiguous() else torch.empty_like(part, device="meta").stride()
    dtype = str(tensor.dtype).removeprefix("torch.")
    return StoredTensor(blob, dtype, tuple(tensor.shape), start, size, strides, dims, part.is_cpu)


@dataclass(frozen=True, slots=True)
class Captured:
    """A rank's share of a version. `data` is valid once all `events` have completed, and until the next capture."""

    data: Bytes
    events: list[Any]
    division: Division
    objects: list[dict[str, str]]


class Copier:
    """Owns the buffer for this rank's share."""

    def __init__(self, group: WorkerGroup, objects: Mapping[str, Stateful]) -> None:
        self._group, self._objects = group, objects
        self._buffer = torch.empty(0, dtype=torch.uint8, device="cpu")

    @torch.no_grad()
    def capture(self, step: int) -> Captured:
        """Copy the share. All ranks must call this together, and all raise if the state of any rank is invalid."""
        blobs: dict[str, torch.Tensor] = {}
        for one in self._objects.values():
            one.agree(self._group)
        reports = self._group.collect(lambda: self._report(step, blobs))
        _check_replicas([one["replicas"] for one in reports], step)
        division, rank = Division([one["sizes"] for one in reports]), self._group.index
        gpus = {one.device for one in blobs.values() if one.device.type == "cuda"}
        share = self._memory(len(division.blocks[rank]) * division.block_bytes, next(iter(gpus), None))
        share[division.sizes[rank] :].zero_()
        for blob, start, size, offset in sorted(division.pieces[rank], key=lambda one: not blobs[one.blob].is_cpu):
            # A copy from a GPU is queued on the training stream, so the next step cannot overtake it.
            source = bytes_of(blobs[blob])[start : start + size]
            share[offset : offset + size].copy_(source, non_blocking=source.device in gpus)
        events = [torch.cuda.current_stream(gpu).record_event(torch.cuda.Event(blocking=True)) for gpu in gpus]
        return Captured(share.numpy(), events, division, [one["objects"] for one in reports])

    @torch.no_grad()
    def check(self) -> None:
        """Raise now if the state cannot be stored, without reading any tensor. A single rank may call this."""
        for name, one in self._objects.items():
            state = one.get()
            for path, tensor in tensors_in(state.values).items():
                _check_dense(name, path, tensor)
            plain_data.dumps((replace_tensors(state.values, lambda *_: None), state.facts), name, sys.maxsize)

    def _memory(self, size: int, gpu: torch.device | None) -> torch.Tensor:
        if size > len(self._buffer):
            del self._buffer
            if gpu is None:
                self._buffer = torch.empty(size, dtype=torch.uint8, device="cpu")
            else:
                with torch.cuda.device(gpu):
                    self._buffer = torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)
        return self._buffer[:size]

    def _report(self, step: int, blobs: dict[str, torch.Tensor]) -> dict[str, Any]:
        """Fill `blobs`, and return what the other ranks need to know about them."""
        states = {name: one.get() for name, one in self._objects.items()}
        tensors = {(name, path): one for name in states for path, one in tensors_in(states[name].values).items()}
        for (name, path), tensor in tensors.items():
            _check_dense(name, path, tensor)
        parts: dict[str, dict[str, StoredTensor]] = {name: {} for name in states}
        for (name, path), blob in blob_keys(tensors).items():
            blobs[blob] = local_part(tensors[name, path])
            parts[name][path] = _described(tensors[name, path], blob)
        objects, replicas = {}, {}
        for name, state in states.items():
            trained = self._objects[name].replicated(state)
            _check_finite(name, trained, step)
            for path in trained:
                part = parts[name][path]
                replicas[f"{path!r} of {name}\0{part.start}{part.size}"] = part.blob
            description = {
                "state": replace_tensors(state.values, lambda *_: {TENSOR: None}),
                "facts": state.facts,
                "tensors": {path: tuple(part) for path, part in parts[name].items()},
            }
            data = plain_data.dumps(description, name, sys.maxsize)
            objects[name] = digest([data]).hex()
            blobs[objects[name]] = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        return {"objects": objects, "replicas": replicas, "sizes": {key: one.nbytes for key, one in blobs.items()}}


def _check_dense(name: str, path: str, tensor: torch.Tensor) -> None:
    if tensor.layout is not torch.strided or tensor.is_quantized:
        raise InvalidArgument(f"{path!r} of {name} is sparse or quantized", "Run stores only dense tensors")
    check_supported(path, tensor)


def _check_finite(name: str, tensors: Mapping[str, torch.Tensor], step: int) -> None:
    parts = {path: local_part(one) for path, one in tensors.items()}
    real = {path: torch.view_as_real(one) if one.is_complex() else one for path, one in parts.items()}
    # A sum needs no temporary tensor. It can also overflow, so the elements of a suspect tensor are then checked.
    for path, total in _on_host({path: one.sum(dtype=torch.float32)[None] for path, one in real.items()}).items():
        if not math.isfinite(total) and not real[path].isfinite().all():
            cause = f"{path!r} of {name} contains NaN or infinity after {step} steps"
            raise NonFinite(cause, _KEPT, tensor=path, step=step)


def _check_replicas(ranks: Sequence[Mapping[str, str]], step: int) -> None:
    seen: dict[str, tuple[int, str]] = {}
    for rank, replicas in enumerate(ranks):
        for part, blob in replicas.items():
            first, expected = seen.setdefault(part, (rank, blob))
            if blob != expected:
                tensor = part.partition("\0")[0]
                raise FailedPrecondition(
                    f"ranks {first} and {rank} have diverged: {tensor} differs after {step} steps",
                    f"{_KEPT}; check that every rank calls the DDP or FSDP2 module, and makes the same updates",
                )

"""Copies a rank's share of the state into host memory, between two iterations (J3 boundary-capture).

The ranks fingerprint their tensors and exchange the fingerprints. This shows which tensors they have in common, and
whether replicas of a parameter have diverged (J4 good-versions). Large CPU tensors of a local copy are checked for
non-finite values in the copy, while training continues.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition, InvalidArgument, NonFinite
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.common.fingerprint import fingerprints
from paramserver.worker.adapters.pytorch.common.process_group import check_supported, is_sharded, local_part, region
from paramserver.worker.device.arrays import bytes_of
from paramserver.worker.group import WorkerGroup
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.runs.manifest import Division, SeparatedDivision, StoredTensor
from paramserver.worker.tracking import TENSOR, ObjectState, State, Stateful, replace_tensors, tensors_in

Memory = Callable[[int, int, "torch.device | None"], "torch.Tensor | None"]
"""Returns memory for a share, given its size, the largest rank's size, and the GPU. None skips the copy."""

_KEPT = "nothing was stored, and the previous version is kept"
_LARGE_BYTES = 1 << 18


def _on_host[K](vectors: Mapping[K, torch.Tensor]) -> dict[K, torch.Tensor]:
    """Copy small vectors of one type to the CPU, with one wait per device."""
    found: dict[K, torch.Tensor] = {}
    for device in {one.device for one in vectors.values()}:
        own = {key: one for key, one in vectors.items() if one.device == device}
        found.update(zip(own, torch.cat(list(own.values())).cpu().split(list(map(len, own.values()))), strict=True))
    return found


def blob_keys[K](tensors: Mapping[K, torch.Tensor]) -> dict[K, str]:
    """Return a key for the contents of this rank's part of each tensor."""
    parts: dict[Any, torch.Tensor] = {key: local_part(one) for key, one in tensors.items()}
    found: dict[Any, Any] = fingerprints({key: one for key, one in parts.items() if one.numel()})
    sums = _on_host({key: one for key, one in found.items() if not isinstance(one, bytes)})
    found |= {key: digest([one.numpy().data, b"%d" % parts[key].nbytes]) for key, one in sums.items()}
    return {key: found.get(key, b"").hex() for key in tensors}


def sharded_dims(tensor: Any) -> tuple[int | None, ...]:
    return tuple(getattr(one, "dim", None) for one in tensor.placements)


def _described(tensor: Any, blob: str) -> StoredTensor:
    part, dims = local_part(tensor), sharded_dims(tensor) if is_sharded(tensor) else None
    start, size = region(tensor.shape, tensor.device_mesh, tensor.placements) if dims else region(tensor.shape)
    strides = None if part.is_contiguous() else torch.empty_like(part, device="meta").stride()
    dtype = str(tensor.dtype).removeprefix("torch.")
    return StoredTensor(blob, dtype, tuple(tensor.shape), start, size, strides, dims, part.is_cpu)


@dataclass(frozen=True, slots=True)
class Captured:
    """A rank's share of a version. `data` is valid once `wait` has returned, and until the next capture."""

    data: Bytes
    events: list[tuple[torch.device, Any]]
    division: Division
    objects: list[dict[str, str]]
    weights: list[str]
    """The result of `Copier.weights` on each rank."""
    is_finite: Callable[[], bool]
    """Makes the checks that the capture of a local copy has left out. If they fail, the next capture raises."""

    def wait(self) -> None:
        for gpu, event in self.events:
            with torch.cuda.device(gpu):  # A new thread would otherwise create a CUDA context on GPU 0.
                event.synchronize()

    def digests(self) -> list[str]:
        self.wait()
        return [digest([block.data]).hex() for block in self.data.reshape(-1, self.division.block_bytes)]


class Copier:
    """Copies this rank's share."""

    def __init__(
        self,
        group: WorkerGroup,
        objects: Mapping[str, Stateful],
        memory: Memory,
        weighted: Collection[str] = (),
        readable: Collection[str] | None = None,
    ) -> None:
        """`weighted` names the objects that hold the weights. Without any, all values of plain objects count.

        `readable` names the only objects that a reader's token may fetch, if the storage can enforce that.
        """
        self._readable = readable
        self._group, self._objects, self._memory = group, objects, memory
        self._plain = [] if weighted else [name for name, one in objects.items() if isinstance(one, ObjectState)]
        self._weighted = [*weighted, *self._plain]
        modules = {name: one for name, one in objects.items() if isinstance(one.target, torch.nn.Module)}
        buffers = {(name, path): tensor for name, one in modules.items() for path, tensor in _untrained(one).items()}
        self._exempt = set(_non_finite(buffers))
        """The tensors that were not finite from the start, such as an attention mask."""
        self._invalid: NonFinite | None = None

    def capture(self, step: int, *, durable: bool = True) -> Captured | None:
        """Copy the share. All ranks must call this together, and all raise if the state of any rank is invalid."""
        return self._capture(step, self._group, self._memory, durable=durable)

    def capture_aside(self, step: int, group: WorkerGroup) -> Captured:
        """Copy the state of `group`, which may be this rank alone, into new memory."""
        share = self._capture(step, group, lambda size, *_: torch.empty(size, dtype=torch.uint8, device="cpu"))
        assert share is not None
        return share

    @torch.no_grad()
    def weights(self) -> str:
        """Return a fingerprint of this rank's weights. A single rank may call this."""
        for name in self._weighted:
            self._objects[name].agree(WorkerGroup())
        states = {name: self._objects[name].get() for name in self._weighted}
        tensors = (one for state in states.values() for one in tensors_in(state.values).values())
        return self._joined(blob_keys(dict(enumerate(tensors))).values(), states)

    def _joined(self, blobs: Iterable[str], states: Mapping[str, State]) -> str:
        values = [replace_tensors(states[name].values, lambda *_: None) for name in self._plain]
        return digest([plain_data.dumps([*blobs, *values], "the weights", sys.maxsize)]).hex()

    @torch.no_grad()
    def _capture(self, step: int, group: WorkerGroup, memory: Memory, *, durable: bool = True) -> Captured | None:
        guarded: dict[str, tuple[str, str]] = {}
        blobs: dict[str, torch.Tensor] = {}
        for one in self._objects.values():
            one.agree(group)
        reports = group.collect(lambda: self._report(blobs, guarded))
        held, rank = [one["sizes"] for one in reports], group.index
        readable = {blob for one in reports for blob in one["readable"]}
        division = Division(held) if self._readable is None else SeparatedDivision(held, readable)
        # Of the ranks that hold a tensor, only the one that copies its beginning checks it.
        own = {one.blob: one for one in division.pieces[rank] if not one.start and one.blob in guarded}
        diverged = _divergence([one["replicas"] for one in reports], step)
        large = (one for one in own.values() if one.size == blobs[one.blob].nbytes >= _LARGE_BYTES)
        later = set() if durable or diverged else {one for one in large if blobs[one.blob].is_cpu}

        def check() -> None:
            if self._invalid is not None and group is self._group:
                invalid, self._invalid = self._invalid, None
                raise invalid
            _check_finite({guarded[blob]: blobs[blob] for blob, one in own.items() if one not in later}, step)

        group.collect(check)
        if diverged:
            raise diverged
        gpus = {one.device for one in blobs.values() if one.device.type == "cuda"}
        sizes = [len(one) * division.block_bytes for one in division.blocks]
        if (share := memory(sizes[rank], max(sizes), next(iter(gpus), None))) is None:
            return None
        if isinstance(division, SeparatedDivision):
            share[division.gaps[rank]].zero_()
        share[division.sizes[rank] :].zero_()
        for blob, start, size, offset in sorted(division.pieces[rank], key=lambda one: not blobs[one.blob].is_cpu):
            # A copy from a GPU is queued on the training stream, so the next step cannot overtake it.
            source = bytes_of(blobs[blob])[start : start + size]
            share[offset : offset + size].copy_(source, non_blocking=source.device in gpus)
        events = [(gpu, torch.cuda.current_stream(gpu).record_event(torch.cuda.Event(blocking=True))) for gpu in gpus]
        data, objects, weights = share.numpy(), [one["objects"] for one in reports], [one["weights"] for one in reports]
        copies = {guarded[key]: torch.frombuffer(data[at : at + n], dtype=blobs[key].dtype) for key, _, n, at in later}
        return Captured(data, events, division, objects, weights, partial(self._is_finite, copies, step))

    def _is_finite(self, tensors: Mapping[tuple[str, str], torch.Tensor], step: int) -> bool:
        try:
            _check_finite(tensors, step)
        except NonFinite as error:
            self._invalid = error
        return self._invalid is None

    @torch.no_grad()
    def check(self) -> None:
        """Raise now if the state cannot be stored, without reading any tensor. A single rank may call this."""
        for name, one in self._objects.items():
            state = one.get()
            for path, tensor in tensors_in(state.values).items():
                _check_dense(name, path, tensor)
            plain_data.dumps((replace_tensors(state.values, lambda *_: None), state.facts), name, sys.maxsize)

    def _report(self, blobs: dict[str, torch.Tensor], guarded: dict[str, tuple[str, str]]) -> dict[str, Any]:
        """Fill `blobs`, and `guarded` with the place of each that must be finite. Return what other ranks need."""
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
            kept_finite = isinstance(self._objects[name].target, torch.nn.Module | torch.optim.Optimizer)
            for path in (*trained, *(parts[name] if kept_finite else ())):
                if (name, path) not in self._exempt:
                    guarded.setdefault(parts[name][path].blob, (name, path))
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
        weights = self._joined((part.blob for name in self._weighted for part in parts[name].values()), states)
        sizes = {key: one.nbytes for key, one in blobs.items()}
        readable = [objects[name] for name in self._readable or ()]
        readable += [part.blob for name in self._readable or () for part in parts[name].values()]
        return {"objects": objects, "replicas": replicas, "weights": weights, "sizes": sizes, "readable": readable}


def _check_dense(name: str, path: str, tensor: torch.Tensor) -> None:
    if tensor.layout is not torch.strided or tensor.is_quantized:
        raise InvalidArgument(f"{path!r} of {name} is sparse or quantized", "Run stores only dense tensors")
    check_layout(path, tensor)


def check_layout(path: str, tensor: torch.Tensor) -> None:
    """Raise InvalidArgument unless it is known which elements of the tensor this rank holds."""
    check_supported(path, tensor)
    if not is_sharded(tensor):
        return
    if tensor.device_mesh.get_coordinate() is None:
        cause = f"tensor {path!r} is a DTensor on a mesh that does not include this rank"
        raise InvalidArgument(cause, "pass Run only the layers that this rank holds")
    part, (_, size) = local_part(tensor), region(tensor.shape, tensor.device_mesh, tensor.placements)
    if part.shape != size and (part.numel() or all(size)):
        cause = f"this rank's shard of {path!r} has the shape {tuple(part.shape)}, but its placements imply {size}"
        raise InvalidArgument(cause, "split the tensor as torch.chunk does, for example with distribute_tensor")


def _untrained(module: Stateful) -> dict[str, torch.Tensor]:
    trained = module.replicated(state := module.get())
    return {path: one for path, one in tensors_in(state.values).items() if path not in trained}


@torch.no_grad()
def _non_finite[K](tensors: Mapping[K, torch.Tensor]) -> list[K]:
    parts = {key: local_part(one) for key, one in tensors.items() if one.layout is torch.strided and one.itemsize > 1}
    real = {key: torch.view_as_real(one.resolve_conj()) if one.is_complex() else one for key, one in parts.items()}
    # A sum needs no temporary tensor. It can also overflow, so the elements of a suspect tensor are then checked.
    sums = _on_host({key: one.sum(dtype=torch.float32)[None] for key, one in real.items() if one.is_floating_point()})
    return [key for key, total in sums.items() if not math.isfinite(total) and not real[key].isfinite().all()]


def _check_finite(tensors: Mapping[tuple[str, str], torch.Tensor], step: int) -> None:
    for name, path in _non_finite(tensors):
        cause = f"{path!r} of {name} contains NaN or infinity after {step} steps"
        raise NonFinite(cause, _KEPT, tensor=path, step=step)


def _divergence(ranks: Sequence[Mapping[str, str]], step: int) -> FailedPrecondition | None:
    seen: dict[str, tuple[int, str]] = {}
    for rank, replicas in enumerate(ranks):
        for part, blob in replicas.items():
            first, expected = seen.setdefault(part, (rank, blob))
            if blob != expected:
                tensor = part.partition("\0")[0]
                return FailedPrecondition(
                    f"ranks {first} and {rank} have diverged: {tensor} differs after {step} steps",
                    f"{_KEPT}; check that every rank calls the DDP or FSDP2 module, and makes the same updates",
                )
    return None

"""Reads this rank's state from a version, which may have been stored with another number of ranks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup, is_sharded, local_part, region
from paramserver.worker.adapters.pytorch.run.state.capture import sharded_dims
from paramserver.worker.publish.runs.manifest import StoredTensor, distinct_parts, overlap
from paramserver.worker.publish.runs.reader import BATCH_BLOCKS, Blobs, RunReader, batches
from paramserver.worker.tracking import State, replace_tensors

Call = Callable[[Coroutine[Any, Any, Any]], Any]
"""Runs a coroutine on the client's event loop, and returns its result."""


class StoredState:
    """One version, as one rank sees it. A rank that is new to the job sees the state of rank 0."""

    def __init__(self, reader: RunReader, call: Call, rank: int) -> None:
        self._reader, self._call, self.manifest = reader, call, reader.manifest
        self._own = self.manifest.objects[rank if rank < len(self.manifest.objects) else 0]
        self._descriptions = call(reader.descriptions(self._own.values()))
        self.objects: dict[str, Any] = {name: self._descriptions[key] for name, key in self._own.items()}
        """The description of each object."""

    def cover(
        self,
        name: str,
        templates: Mapping[str, torch.Tensor],
        device: torch.device | None,
        copied: Collection[str] = (),
    ) -> dict[str, TensorCover]:
        """Choose the stored parts for each tensor of an object.

        A tensor from an accelerator that has no template goes to `device`. If that is None, all tensors are complete
        and on the CPU. The object copies the tensors at the paths `copied` into its own, so they stay on the CPU.
        """
        covers = {}
        for path, fields in self.objects[name]["tensors"].items():
            own = StoredTensor(*fields)
            if own.sharded_dims and device is not None and path not in templates:
                raise FailedPrecondition(
                    f"{path!r} of {name} is a DTensor that the object does not have yet, so its mesh is unknown",
                    "create the tensor before Run",
                )
            cover = covers[path] = TensorCover(own, templates.get(path), device, copied=path in copied)
            if (own.start, own.size) != (cover.start, cover.size) and own.size != own.shape:
                keys = [objects[name] for objects in self.manifest.objects]
                if missing := set(keys) - self._descriptions.keys():
                    self._descriptions |= self._call(self._reader.descriptions(missing))
                parts = distinct_parts((self._descriptions[key] for key in keys), path)
                cover.parts = [part for part in parts if overlap(part, cover.start, cover.size)]
        return covers

    def read(self, covers: Mapping[str, Mapping[str, TensorCover]], group: TorchGroup, relay: bool) -> dict[str, State]:
        """Download the planned objects. With `relay`, blocks that all ranks need are downloaded only once."""
        wanted = (part.blob for tensors in covers.values() for cover in tensors.values() for part in cover.parts)
        blobs = Blobs(self.manifest, wanted)
        self._reader.exchange(blobs)
        if relay and self._reader.relays:
            common = set.intersection(*group.collect(lambda: set(blobs.missing)))
            for batch in batches(common, max(BATCH_BLOCKS, group.size)):
                self._relay(batch, blobs, group)

        def download() -> None:
            if not self._reader.relays:
                self._call(self._reader.fill(blobs))
            for batch in batches(blobs.missing):
                blobs.fill(self._call(self._reader.blocks(batch)))

        group.collect(download)
        taken: set[str] = set()

        def tensor(name: str, path: str, _placeholder: object) -> torch.Tensor:
            return covers[name][path].build(blobs, taken)

        return {
            name: State(replace_tensors(stored["state"], partial(tensor, name)), stored["facts"])
            for name, stored in self.objects.items()
            if name in covers
        }

    def _relay(self, batch: Sequence[int], blobs: Blobs, group: TorchGroup) -> None:
        shares, size = [batch[rank :: group.size] for rank in range(group.size)], self.manifest.block_bytes
        own = np.empty((len(shares[0]), size), np.uint8)

        def download() -> None:
            for at, data in enumerate(self._call(self._reader.blocks(shares[group.index])).values()):
                own[at] = data

        group.collect(download)
        for blocks, rows in zip(shares, group._from_all(torch.from_numpy(own)), strict=True):
            blobs.fill(dict(zip(blocks, rows.numpy(), strict=False)))


class TensorCover:
    """The region of a tensor that this rank needs, and the stored parts that cover it."""

    def __init__(
        self, stored: StoredTensor, template: Any, device: torch.device | None, *, copied: bool = False
    ) -> None:
        self._stored, self.parts, self._target = stored, [stored], template if copied else None
        self._mesh: Any = None
        self._placements: Sequence[Any] = ()
        if is_sharded(template):
            from torch.distributed.tensor import Replicate, Shard

            self._mesh, self._placements = template.device_mesh, template.placements
            if template.shape != stored.shape and sharded_dims(template) != stored.sharded_dims:
                self._placements = [Replicate() if dim is None else Shard(dim) for dim in stored.sharded_dims or ()]
        self.start, self.size = region(stored.shape, self._mesh, self._placements)
        self._device = None if copied else device if template is None else local_part(template).device

    def build(self, blobs: Blobs, taken: set[str]) -> torch.Tensor:
        """Create the tensor. Only the first tensor of each blob uses the blob's memory, which `taken` records."""
        stored, dtype = self._stored, getattr(torch, self._stored.dtype)
        unchanged = (stored.start, stored.size) == (self.start, self.size)

        def values(part: StoredTensor) -> torch.Tensor:
            return torch.from_numpy(blobs[part.blob]).view(dtype).view(part.size)

        if unchanged and not stored.strides and all(self.size) and stored.blob not in taken:
            taken.add(stored.blob)
            tensor = values(stored)
        else:
            tensor = torch.empty(self.size, dtype=dtype, device="cpu")
            if unchanged and stored.strides:
                tensor = tensor.as_strided(self.size, stored.strides)
            for part in self.parts:
                if places := overlap(part, self.start, self.size):
                    tensor[places[1]] = values(part)[places[0]]
        if self._device is not None and not stored.on_cpu:
            tensor = tensor.to(self._device)
        return self._distributed(tensor) if self._placements else tensor

    def _distributed(self, part: torch.Tensor) -> torch.Tensor:
        from torch.distributed.tensor import DTensor

        if self._target is not None:
            local_part(tensor := torch.empty_like(self._target, device="cpu")).copy_(part)
            return tensor
        whole = torch.empty(self._stored.shape, device="meta")
        tensor = DTensor.from_local(part, self._mesh, self._placements, shape=whole.shape, stride=whole.stride())
        return tensor.to(self._device)  # `from_local` moves an offloaded shard to the mesh's device.

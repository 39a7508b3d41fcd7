"""Finds the `torch.distributed` process group of a module, and makes the collective calls within that group.

A DDP or FSDP2 process group acts as one worker. `TorchGroup` implements the `WorkerGroup` interface for it. This module
also has the helpers that read and write FSDP2's sharded tensors (DTensors).
"""

from __future__ import annotations

import contextlib
import math
import os
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any, TypeAlias, TypeGuard

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from paramserver.common.instances import instances_of
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.device.arrays import check_plain
from paramserver.worker.group import WorkerGroup

ProcessGroup: TypeAlias = "dist.ProcessGroup"

MEETING_S = 120.0
"""The default time that a process waits for the others to create the same optimizer or `DiLoCo` object."""

_GAVE_UP = b"-"
_meetings: Counter[str] = Counter()


def is_sharded(tensor: Any) -> TypeGuard[Any]:
    kind = type(tensor)
    return kind is not torch.nn.Parameter and any(base.__name__ == "DTensor" for base in kind.__mro__)


def is_distributed(module: Any) -> bool:
    """Return whether `module` is a `torch.nn.Module` that uses DDP or FSDP."""
    if not isinstance(module, torch.nn.Module):
        return False
    classes = {kind.__name__ for one in module.modules() for kind in type(one).__mro__}
    wrapped = not classes.isdisjoint(("DistributedDataParallel", "FSDPModule", "FullyShardedDataParallel"))
    return wrapped or any(map(is_sharded, module.parameters()))


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local shard of a DTensor without copying it. Any other tensor is returned unchanged."""
    return internals.local_shard(tensor) if is_sharded(tensor) else tensor


def check_supported(name: str, tensor: torch.Tensor) -> None:
    """Raise InvalidArgument unless the tensor is a plain tensor, or a DTensor that can be gathered and scattered."""
    if not is_sharded(tensor):
        check_plain(name, tensor)
        return
    if _cuts(tensor.device_mesh, tensor.placements) is None:
        kinds = ", ".join(map(repr, tensor.placements))
        raise InvalidArgument(
            f"tensor {name!r} has the DTensor placement {kinds}, which is not supported",
            "each process must hold one contiguous range of each dimension, with final values instead of partial sums; "
            "redistribute the tensor to Shard or Replicate",
        )
    check_plain(name, local_part(tensor))


def _cuts(mesh: Any, placements: Sequence[Any]) -> dict[int, list[int]] | None:
    """Return the mesh axes that cut each tensor dimension, in the order of their cuts. None means unsupported.

    The order is normally that of the mesh. FSDP2 cuts what tensor parallelism has already cut on a later axis, which it
    expresses as a `_StridedShard` whose `split_factor` is the number of pieces that exist before its cut.
    """
    cuts: dict[int, list[int]] = {}
    for axis, one in reversed(list(enumerate(placements))):
        if type(one).__name__ in ("Shard", "_StridedShard"):
            later = cuts.setdefault(one.dim, [])
            pieces = [math.prod(mesh.shape[other] for other in later[:count]) for count in range(len(later) + 1)]
            if (factor := getattr(one, "split_factor", 1)) not in pieces:
                return None
            later.insert(pieces.index(factor), axis)
        elif type(one).__name__ != "Replicate":
            return None
    return cuts


def region(
    shape: Sequence[int], mesh: Any = None, placements: Sequence[Any] = ()
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the first index and the shape of this process's part of a tensor. Without a mesh, that is all of it."""
    start, size, cuts = [0] * len(shape), list(shape), _cuts(mesh, placements)
    assert cuts is not None, "check_supported rejects these placements"
    for dim, axes in cuts.items():
        for axis in axes:
            chunk = -(-size[dim] // mesh.shape[axis])
            skipped = min(chunk * mesh.get_coordinate()[axis], size[dim])
            start[dim], size[dim] = start[dim] + skipped, min(chunk, size[dim] - skipped)
    return tuple(start), tuple(size)


def reshard(module: torch.nn.Module) -> None:
    """Make FSDP2 expose its sharded parameters again.

    After a forward pass without a backward pass, an FSDP2 module exposes the unsharded parameters instead.
    """
    for one in sharded_modules(module):
        one.reshard()


def sharded_modules(module: torch.nn.Module) -> list[Any]:
    return [one for one in module.modules() if any(kind.__name__ == "FSDPModule" for kind in type(one).__mro__)]


def is_offloaded(tensor: torch.Tensor) -> bool:
    return is_sharded(tensor) and local_part(tensor).device.type != tensor.device_mesh.device_type


def wrappers_around(parameters: Iterable[torch.Tensor]) -> list[DistributedDataParallel]:
    """Return the DDP wrappers that train these parameters.

    A script may pass the inner module, which has no reference to its wrapper. This function therefore searches all
    objects that the garbage collector tracks.
    """
    if not (dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1):
        return []
    wanted = set(map(id, parameters))
    found = instances_of(DistributedDataParallel)
    return [one for one in found if "reducer" in vars(one) and not wanted.isdisjoint(map(id, one.parameters()))]


def group_of(
    tensors: Mapping[str, torch.Tensor], wrappers: Iterable[DistributedDataParallel], given: ProcessGroup | None
) -> TorchGroup:
    """Return the `given` group. If it is None, return the group that the DDP wrappers and DTensors use.

    Raises:
        InvalidArgument: The group does not contain all processes that share the module, or no such group is known.
    """
    meshes = {tensor.device_mesh for tensor in tensors.values() if is_sharded(tensor)}
    used = [one.process_group for one in wrappers] + [mesh.get_group() for mesh in meshes if mesh.ndim == 1]
    needed = {rank for group in used for rank in dist.get_process_group_ranks(group)}
    needed |= {rank for mesh in meshes for rank in mesh.mesh.flatten().tolist()}
    if given is None and needed:
        fitting = (one for one in (*used, dist.group.WORLD) if set(dist.get_process_group_ranks(one)) == needed)
        if (given := next(fitting, None)) is None:
            raise InvalidArgument(
                f"the module is distributed over the processes {sorted(needed)}, but none of its groups has them all",
                "pass process_group=torch.distributed.new_group(...) with these processes",
            )
    if given is not None:
        if not isinstance(given, dist.ProcessGroup):
            raise InvalidArgument(f"process_group {given!r}", "expected a ProcessGroup that contains this process")
        if outside := sorted(needed - set(dist.get_process_group_ranks(given))):
            raise InvalidArgument(
                f"the module is also distributed over the processes {outside}, which are not in process_group",
                "pass a group with all processes that share the module, or omit the argument",
            )
    return TorchGroup(given, tensors.values())


class TorchGroup(WorkerGroup):
    """A `WorkerGroup` that communicates through `torch.distributed`."""

    def __init__(self, group: ProcessGroup | None, tensors: Collection[torch.Tensor] = ()) -> None:
        """Wrap `group`, where None means this process alone. `tensors` determine the device for collective calls."""
        self._group = group
        self.ranks = [0] if group is None else dist.get_process_group_ranks(group)
        """The global `torch.distributed` rank of each process in the group."""
        self.size, self.index = len(self.ranks), 0 if group is None else group.rank()
        self._device = _device_for(group, tensors)
        """The device for collective calls, or None if it is unknown.

        Without a device, messages go through the group's key-value store, and tensors cannot be sent.
        """
        self._place, self._messages = "", 0

    def gather(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """In the group's first process, return the complete tensor on the CPU. In the other processes, return None.

        The result may share memory with `tensor`.
        """
        whole = assembled(tensor.detach()) if is_sharded(tensor) else tensor.detach()
        return whole.cpu() if self.leads else None

    @torch.no_grad()
    def scatter(self, tensor: torch.Tensor, values: torch.Tensor | None) -> None:
        """Set the tensor in place in every process. Only the first process passes `values`, the complete tensor."""
        if self.size > 1:
            whole = torch.empty(tensor.shape, dtype=tensor.dtype, device=self._device)
            if values is not None:
                whole.copy_(values)
            self._from_first(whole.view(-1).view(torch.uint8))
            values = whole
        assert values is not None
        set_local_part(tensor, values)

    def all_to_all(self, values: torch.Tensor, sent: list[int], received: list[int]) -> torch.Tensor:
        """Send consecutive slices of `values` to the processes, and return the received values.

        `sent[i]` and `received[i]` are the numbers of elements that go to and come from process `i`.
        """
        found = torch.empty(sum(received), dtype=values.dtype, device=self._device)
        with _explained():
            dist.all_to_all_single(found, values.to(self._device), received, sent, self._group)
        return found

    def swap(self, sent: torch.Tensor, receiver: int, received: torch.Tensor, sender: int) -> None:
        """Send and receive at once, except for an empty tensor. On gloo, this may overlap with collective calls."""
        group: Any = self._group
        calls = (group.recv, received, sender), (group.send, sent, receiver)
        with _explained():
            for work in [call([tensor], peer, 0) for call, tensor, peer in calls if len(tensor)]:
                work.wait()

    def average(self, tensor: torch.Tensor | None) -> None:
        """Replace a plain tensor with its mean over the processes."""
        if tensor is not None:
            mean = tensor.div_(self.size).to(self._device)
            dist.all_reduce(mean, group=self._group)
            tensor.copy_(mean)

    def _broadcast(self, data: bytes) -> bytes:
        if self._device is None:
            return self._through_store(data)[0]
        size = torch.tensor([len(data)], device=self._device)
        self._from_first(size)
        payload = self._padded(data, int(size))
        self._from_first(payload)
        return bytes(payload.cpu().numpy())

    def _all_gather(self, data: bytes) -> list[bytes]:
        if self._device is None:
            return self._through_store(data)
        sizes = [int(one) for one in self._from_all(torch.tensor([len(data)], device=self._device))]
        payloads = self._from_all(self._padded(data, max(sizes)))
        return [bytes(payload[:size].cpu().numpy()) for payload, size in zip(payloads, sizes, strict=True)]

    def _from_first(self, tensor: torch.Tensor) -> None:
        with _explained():
            dist.broadcast(tensor, self.ranks[0], self._group)

    def _from_all(self, own: torch.Tensor) -> list[torch.Tensor]:
        found = [torch.empty_like(own) for _ in range(self.size)]
        with _explained():
            dist.all_gather(found, own, self._group)
        return found

    def _padded(self, data: bytes, size: int) -> torch.Tensor:
        return torch.frombuffer(bytearray(data.ljust(size, b"\0")), dtype=torch.uint8).to(self._device)

    def _through_store(self, data: bytes) -> list[bytes]:
        store = internals.store_of(self._group)
        self._messages += 1
        store.set(f"{self._place}/{self.index}/{self._messages}", data)
        found = [store.get(f"{self._place}/{index}/{self._messages}") for index in range(self.size)]
        # Delete this process's previous message, which every process has read by now.
        store.delete_key(f"{self._place}/{self.index}/{self._messages - 1}")
        return found

    def _meet(self, what: str, data: bytes, timeout: float | None) -> list[bytes]:
        """Exchange `data` with all processes through the group's key-value store.

        A collective call would be unsafe here. One process might skip this method and start to train. PyTorch would
        then match its training collectives with the call that the other processes make here.
        """
        store = internals.store_of(self._group)
        place = f"paramserver/{os.environ.get('TORCHELASTIC_RESTART_COUNT', 0)}/{self.ranks}/{what}"
        _meetings[place] += 1
        self._place = f"{place}/{_meetings[place]}"
        keys = [f"{self._place}/{index}" for index in range(self.size)]
        store.set(keys[self.index], data)
        seconds = MEETING_S if timeout is None else timeout
        with contextlib.suppress(RuntimeError):  # A timeout is handled below.
            store.wait(keys, timedelta(seconds=seconds))
        found = [store.get(key) if store.check([key]) else _GAVE_UP for key in keys]
        if missing := [index for index, one in enumerate(found) if one == _GAVE_UP]:
            # Record that this process gave up, so that a process that arrives later fails too.
            store.set(keys[self.index], _GAVE_UP)
            raise FailedPrecondition(
                f"the processes {missing} of the process group did not create {what} within {seconds:g} s",
                "a DDP or FSDP2 group is one worker: create it in every process, not only in rank 0",
            )
        return found


@contextlib.contextmanager
def _explained() -> Iterator[None]:
    """Add an explanation to a failed collective call. The exception keeps its type, which scripts may catch."""
    try:
        yield
    except RuntimeError as error:
        raise type(error)(
            "a collective call failed, probably because another process of this group has exited; restart all of its "
            f"processes, which resume from the servers and lose no applied step or round. PyTorch reported: {error}"
        ) from error


def _device_for(group: ProcessGroup | None, tensors: Collection[torch.Tensor]) -> torch.device | None:
    """Return the device for collective calls, or None if it is unknown.

    NCCL needs a different GPU in each process. The device of the tensors is preferred to the current device, because a
    script that never calls `set_device` has the same current device in every process.
    """
    kinds = {"cpu"} if group is None else internals.device_types(group)
    if group is None or "cpu" in kinds:
        return torch.device("cpu")
    if not tensors:
        return None
    used = (device for tensor in tensors if (device := local_part(tensor).device).type in kinds)
    return next(used, None) or group.bound_device_id or torch.empty(0, device=min(kinds)).device


def assembled(tensor: Any) -> torch.Tensor:
    """Return the complete values of a DTensor. Shards that are offloaded to the CPU first move to the mesh's device."""
    kind = tensor.device_mesh.device_type
    return (tensor if local_part(tensor).device.type == kind else tensor.to(kind)).full_tensor()


def sharded_like(tensor: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
    """Return the complete `values` with the same device, dtype and sharding as `tensor`, without communication."""
    set_local_part(result := torch.empty_like(tensor), values)
    return result


def set_local_part(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Copy this process's shard of the complete `values` into the tensor."""
    if is_sharded(tensor):
        start, size = region(tensor.shape, tensor.device_mesh, tensor.placements)
        values = values[tuple(slice(first, first + count) for first, count in zip(start, size, strict=True))]
    # Write a buffer through `.data`, which leaves its version counter unchanged. Otherwise, a pending backward pass
    # that has saved the buffer would raise an error.
    target = local_part(tensor)
    (target if isinstance(tensor, torch.nn.Parameter) else target.data).copy_(values)

"""A process group of `torch.distributed` as one worker: finds it, and makes its collective calls."""

from __future__ import annotations

import contextlib
import gc
import os
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import timedelta
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from paramserver.worker.api.group import WorkerGroup
from paramserver.worker.device.arrays import check_plain
from paramserver.worker.errors import FailedPrecondition, InvalidArgument

ProcessGroup: TypeAlias = "dist.ProcessGroup"

MEETING_S = 120.0
"""How long a process waits for the others to create the same object, unless the caller passes a timeout."""

_GAVE_UP = b"-"
_meetings: Counter[str] = Counter()


def is_sharded(tensor: Any) -> bool:
    kind = type(tensor)
    return kind is not torch.nn.Parameter and any(base.__name__ == "DTensor" for base in kind.__mro__)


def is_distributed(module: Any) -> bool:
    """Whether it is a module that DDP or FSDP distributes."""
    if not isinstance(module, torch.nn.Module):
        return False
    classes = {kind.__name__ for one in module.modules() for kind in type(one).__mro__}
    wrapped = not classes.isdisjoint(("DistributedDataParallel", "FSDPModule", "FullyShardedDataParallel"))
    return wrapped or any(map(is_sharded, module.parameters()))


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """The values that this process holds, sharing their memory."""
    return tensor._local_tensor if is_sharded(tensor) else tensor


def check_supported(name: str, tensor: torch.Tensor) -> None:
    """Raises InvalidArgument for a tensor that is neither plain nor a DTensor that can be gathered and scattered."""
    if not is_sharded(tensor):
        check_plain(name, tensor)
        return
    for placement in tensor.placements:
        if type(placement).__name__ not in ("Shard", "Replicate"):
            raise InvalidArgument(
                f"tensor {name!r} has the DTensor placement {placement!r}, which is not supported",
                "expected Shard and Replicate only, as fully_shard creates them",
            )
    check_plain(name, local_part(tensor))


def reshard(module: torch.nn.Module) -> None:
    """After a forward pass without a backward pass, FSDP2 shows complete parameters in place of the shards."""
    for one in module.modules():
        if any(kind.__name__ == "FSDPModule" for kind in type(one).__mro__):
            one.reshard()


def wrappers_around(parameters: Iterable[torch.Tensor]) -> list[DistributedDataParallel]:
    """The DDP modules that train these parameters. A script may pass the module inside the wrapper, which has no
    reference to it, so this searches the objects of the process."""
    if not (dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1):
        return []
    wanted = set(map(id, parameters))
    found = (one for one in gc.get_objects() if issubclass(type(one), DistributedDataParallel))
    return [one for one in found if "reducer" in vars(one) and not wanted.isdisjoint(map(id, one.parameters()))]


def group_of(
    tensors: Mapping[str, torch.Tensor], wrappers: Iterable[DistributedDataParallel], given: ProcessGroup | None
) -> TorchGroup:
    """The group that was given, or else that of the DDP wrappers and DTensors. Raises InvalidArgument."""
    meshes = {tensor.device_mesh for tensor in tensors.values() if is_sharded(tensor)}
    used = [one.process_group for one in wrappers] + [mesh.get_group() for mesh in meshes if mesh.ndim == 1]
    needed = {rank for group in used for rank in dist.get_process_group_ranks(group)}
    needed |= {rank for mesh in meshes for rank in mesh.mesh.flatten().tolist()}
    if given is None and needed:
        fitting = (one for one in (*used, dist.group.WORLD) if set(dist.get_process_group_ranks(one)) == needed)
        if (given := next(fitting, None)) is None:
            raise InvalidArgument(
                f"the module is distributed over the processes {sorted(needed)}, but no group of it has them all",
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
    def __init__(self, group: ProcessGroup | None, tensors: Collection[torch.Tensor] = ()) -> None:
        """`group` None is a single process. `tensors` show which device this process uses."""
        self._group = group
        self.ranks = [0] if group is None else dist.get_process_group_ranks(group)
        """The ranks of its processes in the default group."""
        self.size, self.index = len(self.ranks), 0 if group is None else group.rank()
        self._device = _device_for(group, tensors)
        """None if it is unknown. Messages then pass through the group's store, and no tensors can be sent."""
        self._place, self._messages = "", 0

    def gather(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """The complete tensor in host memory in the first process; None in the others. It may share memory."""
        whole = assembled(tensor.detach()) if is_sharded(tensor) else tensor.detach()
        return whole.cpu() if self.leads else None

    @torch.no_grad()
    def scatter(self, tensor: torch.Tensor, values: torch.Tensor | None) -> None:
        """Set the tensor, in place, to the complete values that the first process passes."""
        if self.size > 1:
            whole = torch.empty(tensor.shape, dtype=tensor.dtype, device=self._device)
            if values is not None:
                whole.copy_(values)
            self._from_first(whole.view(-1).view(torch.uint8))
            values = whole
        set_local_part(tensor, values)

    def all_to_all(self, values: torch.Tensor, sent: list[int], received: list[int]) -> torch.Tensor:
        """Send so many consecutive values to each process, and return those that the processes have sent here."""
        found = torch.empty(sum(received), dtype=values.dtype, device=self._device)
        with _explained():
            dist.all_to_all_single(found, values.to(self._device), received, sent, self._group)
        return found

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
        store = dist.distributed_c10d._get_process_group_store(self._group)
        self._messages += 1
        store.set(f"{self._place}/{self.index}/{self._messages}", data)
        found = [store.get(f"{self._place}/{index}/{self._messages}") for index in range(self.size)]
        store.delete_key(f"{self._place}/{self.index}/{self._messages - 1}")  # every process has read it by now
        return found

    def _meet(self, what: str, data: bytes, timeout: float | None) -> list[bytes]:
        """Uses the group's store: a collective call would be matched with one of a process that is training already."""
        store = dist.distributed_c10d._get_process_group_store(self._group)
        place = f"paramserver/{os.environ.get('TORCHELASTIC_RESTART_COUNT', 0)}/{self.ranks}/{what}"
        _meetings[place] += 1
        self._place = f"{place}/{_meetings[place]}"
        keys = [f"{self._place}/{index}" for index in range(self.size)]
        store.set(keys[self.index], data)
        seconds = MEETING_S if timeout is None else timeout
        with contextlib.suppress(RuntimeError):  # the time is over
            store.wait(keys, timedelta(seconds=seconds))
        found = [store.get(key) if store.check([key]) else _GAVE_UP for key in keys]
        if missing := [index for index, one in enumerate(found) if one == _GAVE_UP]:
            store.set(keys[self.index], _GAVE_UP)  # so that a process that comes later fails too
            raise FailedPrecondition(
                f"the processes {missing} of the process group did not create {what} within {seconds:g} s of this one",
                "a DDP or FSDP2 group is one worker: create it in every process, not only in rank 0",
            )
        return found


@contextlib.contextmanager
def _explained() -> Iterator[None]:
    """Keeps the type of PyTorch's error, which launchers and scripts catch."""
    try:
        yield
    except RuntimeError as error:
        raise type(error)(
            "a collective call failed, probably because another process of this group has exited; restart all of its "
            f"processes, which resume from the servers and lose no applied step or round. PyTorch reported: {error}"
        ) from error


def _device_for(group: ProcessGroup | None, tensors: Collection[torch.Tensor]) -> torch.device | None:
    """The device for collective calls. NCCL needs another GPU in each process, and a script that never calls
    `set_device` has the same current one in all."""
    kinds = {"cpu"} if group is None else {device.type for device in group._device_types}
    if group is None or "cpu" in kinds:
        return torch.device("cpu")
    if not tensors:
        return None
    used = (device for tensor in tensors if (device := local_part(tensor).device).type in kinds)
    return next(used, None) or group.bound_device_id or torch.empty(0, device=min(kinds)).device


def assembled(tensor: torch.Tensor) -> torch.Tensor:
    """The complete values of a DTensor. With CPU offloading its shards must first move to the device of its mesh."""
    kind = tensor.device_mesh.device_type
    return (tensor if local_part(tensor).device.type == kind else tensor.to(kind)).full_tensor()


def set_local_part(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Copy this process's part of the complete values into the tensor."""
    if is_sharded(tensor):
        mesh = tensor.device_mesh
        for placement, parts, part in zip(tensor.placements, mesh.shape, mesh.get_coordinate(), strict=True):
            if placement.is_shard():
                values = _chunk(values, placement.dim, parts, part)
    # `data`: a backward pass that is still to come may have saved a buffer.
    target = local_part(tensor)
    (target if isinstance(tensor, torch.nn.Parameter) else target.data).copy_(values)


def _chunk(values: torch.Tensor, dim: int, parts: int, part: int) -> torch.Tensor:
    """As `torch.chunk`, but the parts beyond the last chunk are empty."""
    length = values.shape[dim]
    size = -(-length // parts)
    start = min(part * size, length)
    return values.narrow(dim, start, min(size, length - start))

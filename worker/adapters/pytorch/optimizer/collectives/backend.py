"""Defines the process group that `init_process_group("paramserver")` creates.

Every collective operation is built on an all-gather through the servers. Each rank then computes the result locally
from the same inputs, so all ranks get bit-identical results.
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.optimizer.collectives import NAME, unsupported
from paramserver.worker.adapters.pytorch.optimizer.collectives.exchange import CollectiveExchange, check_size
from paramserver.worker.adapters.pytorch.optimizer.settings import RESTART_TIMEOUT_S
from paramserver.worker.api.model import loop
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.environment import LAUNCH, NO_SPAWN, rank_from_environment

_REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}

_exchanges: dict[tuple[str, int], CollectiveExchange] = {}
"""The `CollectiveExchange` of each (launch ID, rank) pair, which makes that rank's calls to the servers.

An exchange outlives `destroy_process_group`, so that its call counters keep increasing. If the counters were reset, a
new call would receive the stored result of an earlier call.
"""


def _described(tensors: Sequence[Tensor]) -> str:
    return ", ".join(f"{str(one.dtype).removeprefix('torch.')}{list(one.shape)}" for one in tensors)


def _deliver(outputs: Sequence[Tensor], values: Sequence[Tensor]) -> dist.Work:
    """Copy the values into the outputs, and return a `Work` object that is already complete."""
    if [(one.numel(), one.dtype) for one in outputs] != [(one.numel(), one.dtype) for one in values]:
        raise InvalidArgument(f"the output of a collective call is {_described(outputs)}, not {_described(values)}")
    for output, value in zip(outputs, values, strict=True):
        output.detach().copy_(value.reshape(output.shape))
    return _Completed(list(outputs))


class _Completed(dist.Work):
    def __init__(self, outputs: list[Tensor]) -> None:
        super().__init__()
        self._future: torch.futures.Future[list[Tensor]] = torch.futures.Future()
        self._future.set_result(outputs)

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    is_completed = is_success = wait

    def get_future(self) -> torch.futures.Future[list[Tensor]]:
        return self._future

    def result(self) -> list[Tensor]:
        return self._future.value()


def _rejects(what: str) -> Callable[..., NoReturn]:
    def reject(*_: Any, **__: Any) -> NoReturn:
        raise unsupported(what)

    return reject


class ServerGroup(dist.ProcessGroup):
    """A process group whose collective calls go through the servers.

    `torch.distributed` dictates the method names. Every call is synchronous.
    """

    def __init__(self, rank: int, size: int, exchange: CollectiveExchange | None, timeout: float | None = None) -> None:
        """Create the group. `exchange` is None for a subgroup, which does not support collective calls."""
        super().__init__(rank, size)
        self.exchange, self._timeout = exchange, timeout
        self._name = self._description = ""

    def getBackendName(self) -> str:
        return NAME

    def shutdown(self) -> None:
        if self.exchange is not None:
            self.exchange.close()

    # The base class stores the name and the description in its per-device backends. This group has no such backends, so
    # it stores both values itself.
    group_name = property(lambda self: self._name)
    group_desc = property(lambda self: self._description)

    def _set_group_name(self, name: str) -> None:
        self._name = name

    def _set_group_desc(self, description: str) -> None:
        self._description = description

    def _get_backend(self, device: torch.device) -> ServerGroup:
        return self

    supports_splitting = supports_coalescing = False

    def _all(self, operation: str, tensors: Sequence[Tensor], options: Any) -> list[list[Tensor]]:
        if self.exchange is None:
            raise unsupported("a group of only some ranks")
        own = 0 if options is None else options.timeout.total_seconds()  # It is negative if the call sets none.
        return self.exchange.all_gather(operation, list(tensors), own if own > 0 else self._timeout)

    def _reduced(self, operation: str, tensors: Sequence[Tensor], options: Any) -> list[Tensor]:
        op = dist.ReduceOp(dist.ReduceOp.SUM) if options is None else options.reduceOp
        name = next((one for one in _REDUCTIONS if op == getattr(dist.ReduceOp, one)), None)
        if name is None:
            raise unsupported("ReduceOp.PREMUL_SUM")
        found = self._all(f"{operation}({name}) of {_described(tensors)}", tensors, options)
        results = [functools.reduce(_REDUCTIONS[name], values) for values in zip(*found, strict=True)]
        return [(one / len(found)).to(one.dtype) for one in results] if name == "AVG" else results

    def barrier(self, opts: Any = None) -> dist.Work:
        self._all("barrier", [], opts)
        return _deliver([], [])

    def allreduce(self, tensors: list[Tensor], opts: Any = None) -> dist.Work:
        return _deliver(tensors, self._reduced("all_reduce", tensors, opts))

    allreduce_coalesced = allreduce

    def reduce(self, tensors: list[Tensor], opts: Any) -> dist.Work:
        results = self._reduced(f"reduce to rank {opts.rootRank} ", tensors, opts)
        return _deliver(tensors, results) if self.rank() == opts.rootRank else _deliver([], [])

    def broadcast(self, tensors: list[Tensor], opts: Any) -> dist.Work:
        if self.rank() == opts.rootRank and (found := internals.broadcast_objects(tensors[0])):
            return self._broadcast_objects(tensors[0], *found, opts)
        operation = f"broadcast of {_described(tensors)} from rank {opts.rootRank}"
        check_size(operation, tensors)
        return _deliver(
            tensors, self._all(operation, tensors if self.rank() == opts.rootRank else [], opts)[opts.rootRank]
        )

    def _broadcast_objects(self, own: Tensor, objects: list[Any], sizes: list[int], opts: Any) -> dist.Work:
        """Give a restarted source rank the objects that it sent before. PyTorch would leave its list unchanged."""
        operation = f"broadcast of uint8[{sum(sizes)}] from rank {opts.rootRank}"
        (stored,) = self._all(operation, [own], opts)[opts.rootRank]
        if len(stored) != sum(sizes):
            raise FailedPrecondition(
                f"rank {self.rank()} was restarted during broadcast_object_list, and its objects changed",
                "launch the job again",
            )
        if not torch.equal(stored, own.cpu()):
            objects[:] = [internals.unpickled(one, self) for one in stored.split(sizes)]
        return _deliver([], [])

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> dist.Work:
        return _deliver(outputs, [sent[self.rank()] for sent in self._all("all_to_all", inputs, opts)])

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> dist.Work:
        return _deliver(outputs[0], [one for (one,) in self._all("all_gather", inputs, opts)])

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        found = self._all(f"all_gather of {_described([tensor])}", [tensor], opts)
        return _deliver([output], [torch.stack([one for (one,) in found])])

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> dist.Work:
        found = self._all(f"gather of {_described(inputs)} to rank {opts.rootRank}", inputs, opts)
        return _deliver(outputs[0], [one for (one,) in found]) if self.rank() == opts.rootRank else _deliver([], [])

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> dist.Work:
        operation = f"scatter of {_described(outputs)} from rank {opts.rootRank}"
        check_size(operation, outputs * self.size())
        found = self._all(operation, inputs[0] if self.rank() == opts.rootRank else [], opts)
        return _deliver(outputs, [found[opts.rootRank][self.rank()]])

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any = None) -> dist.Work:
        return _deliver(outputs, [self._reduced("reduce_scatter", inputs[0], opts)[self.rank()]])

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        (result,) = self._reduced("reduce_scatter", [tensor], opts)
        return _deliver([output], [result.reshape(self.size(), -1)[self.rank()]])

    # Older PyTorch versions use these names.
    _allgather_base, _reduce_scatter_base = all_gather_single, reduce_scatter_single

    send = _rejects("send")
    recv = recv_anysource = _rejects("recv")
    alltoall_base = all_to_all_single = _rejects("all_to_all_single")
    allgather_coalesced = allgather_into_tensor_coalesced = _rejects("all_gather_coalesced")
    all_gather_single_coalesced = _rejects("a functional or coalesced all_gather")
    reduce_scatter_single_coalesced = _rejects("a functional or coalesced reduce_scatter")
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    _start_coalescing = _rejects("coalescing")


class _NoStore(dist.Store):
    """A store that rejects every call.

    This backend needs no store, because its ranks communicate through the servers. A group with another backend does
    need a store that all ranks share, but no such store exists here. That group would wait forever for the other ranks,
    so this store raises an error instead.
    """

    set = get = add = wait = check = compare_set = delete_key = append = multi_get = multi_set = _rejects(
        "the process group's store, which a group of another backend also needs,"
    )


_STORE = _NoStore()


def _create(options: Any, _: Any) -> ServerGroup:
    rank, size = options.group_rank, options.group_size
    timeout = None if options.timeout == dist.constants.default_pg_timeout else options.timeout.total_seconds()
    if dist.is_initialized():  # The caller is new_group(), because the default group already exists.
        world = dist.group.WORLD
        if isinstance(world, ServerGroup) and (rank, size) == (world.rank(), world.size()):
            return ServerGroup(rank, size, world.exchange, timeout)
        return ServerGroup(rank, size, None, timeout)
    exchange = exchange_of(rank, size, f'the "{NAME}" backend of torch.distributed')
    exchange.timeout = timeout or RESTART_TIMEOUT_S
    if _observe not in loop.observers:
        loop.observers.append(_observe)
    return ServerGroup(rank, size, exchange)


def exchange_of(rank: int, size: int, feature: str) -> CollectiveExchange:
    if not (launch := os.environ.get(LAUNCH)):
        raise FailedPrecondition(
            f"{feature} needs {LAUNCH}, which is not set",
            "start the script with `paramserver launch`, and without --process-group",
        )
    return _exchanges.setdefault((launch, rank), CollectiveExchange(launch, rank, size))


def _observe(event: str, steps: ModelSteps, number: int) -> None:
    if isinstance(world := dist.group.WORLD, ServerGroup) and world.exchange is not None:
        world.exchange.observe(event, steps, number)


def register() -> None:
    """Register the backend, and make PyTorch skip its rendezvous for this backend.

    Before PyTorch creates a backend, it runs a rendezvous in which all ranks connect to a store on rank 0. A rank that
    restarts alone cannot repeat that rendezvous. This function therefore wraps the rendezvous function. Other backends
    are not affected.
    """
    rendezvous = dist.distributed_c10d.rendezvous

    @functools.wraps(rendezvous)
    def meet(url: str, rank: int = -1, world_size: int = -1, **options: Any) -> Iterator[tuple[dist.Store, int, int]]:
        if sys._getframe(1).f_locals.get("backend") != NAME:
            return rendezvous(url, rank, world_size, **options)
        if multiprocessing.parent_process() and world_size > int(os.environ.get("PARAMSERVER_RANKS") or world_size):
            raise FailedPrecondition(f"the script spawns {world_size} ranks that the launcher does not know", NO_SPAWN)
        given = (None if one < 0 else one for one in (rank, world_size))
        return iter([(_STORE, *rank_from_environment(next(given), next(given)))])

    dist.distributed_c10d.rendezvous = meet
    dist.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu", "cuda"])

"""Sharded tensors and tensors without storage are rejected wherever the API reads or writes a tensor."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed._shard.sharded_tensor import Shard, ShardedTensor
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

import paramserver
from paramserver.errors import InvalidArgument
from paramserver.worker.publish.contents import NamedTensors, packed
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")

SIZE = 64
REJECT = paramserver.NonFinite.REJECT


@pytest.fixture(scope="module", autouse=True)
def process_group() -> Iterator[None]:
    with mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo"):
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


class Wrapper(torch.Tensor):
    """A subclass without storage, as quantization libraries define them."""

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise NotImplementedError(func)


class Tagged(torch.Tensor):
    """A subclass that owns its storage."""


class OnlyDlpack:
    """Hides the type of a tensor, like an array of an unknown library."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self.__dlpack__, self.__dlpack_device__ = tensor.__dlpack__, tensor.__dlpack_device__


def layer() -> torch.nn.Module:
    return torch.nn.RMSNorm(SIZE)


def dtensor() -> Any:
    return fully_shard(layer(), mesh=init_device_mesh("cpu", (1,))).state_dict()["weight"]


def sharded_tensor() -> Any:
    shard = Shard.from_tensor_and_offsets(torch.ones(SIZE), [0], rank=0)
    return ShardedTensor._init_from_local_shards([shard], SIZE)


def fsdp1(**options: Any) -> torch.nn.Module:
    return FullyShardedDataParallel(layer().requires_grad_(False), device_id=torch.device("cpu"), **options)


def wrapper(**options: Any) -> torch.Tensor:
    return torch.Tensor._make_wrapper_subclass(Wrapper, (SIZE,), **options)


def freed() -> torch.Tensor:
    tensor = torch.ones(SIZE)
    tensor.untyped_storage().resize_(0)
    return tensor


CASES: dict[str, tuple[Callable[[], Any], str]] = {
    "DTensor": (dtensor, r"DTensor.*full_tensor\(\)"),
    "DTensor of float8": (lambda: dtensor().to(torch.float8_e4m3fn), r"DTensor.*full_tensor\(\)"),
    "ShardedTensor": (sharded_tensor, r"ShardedTensor.*gather"),
    "FlatParameter": (lambda: next(fsdp1().parameters()), "FSDP.*full state dict"),
    "view of a FlatParameter": (lambda: next(fsdp1().parameters())[:SIZE], "FSDP.*full state dict"),
    "use_orig_params": (lambda: next(fsdp1(use_orig_params=True).parameters()), "FSDP.*full state dict"),
    "wrapper": (wrapper, "Wrapper.*no storage"),
    "wrapper with an offset": (lambda: wrapper(strides=(1,), storage_offset=8), "Wrapper.*no storage"),
    "freed storage": (freed, "no storage"),
    "fake": (lambda: FakeTensorMode().from_tensor(torch.ones(SIZE)), "FakeTensor.*no values"),
    "meta": (lambda: torch.ones(SIZE, device="meta"), "meta"),
    "meta of float8": (lambda: torch.empty(SIZE, device="meta", dtype=torch.float8_e4m3fn), "meta"),
    "null pointer": (lambda: OnlyDlpack(freed()), "exports no memory"),
}


@pytest.mark.parametrize("case", CASES)
def test_every_entry_point_rejects_the_tensor_by_name(case: str) -> None:
    """Publishing, initializing, pushing, pulling and replaying all raise with the tensor's name and the cause."""
    make, pattern = CASES[case]
    tensors, shapes = {"w": make()}, {"w": (SIZE,)}
    ones, optimizer = {"w": torch.ones(SIZE)}, paramserver.sgd(0.5)
    rounds = paramserver.Spec(shapes, optimizer=optimizer, mode=paramserver.rounds())
    with client_of(FakeCluster()) as client:
        model = client.model("m", shapes, optimizer=optimizer, rank=0, initial=ones)
        calls: list[Callable[[], object]] = [
            lambda: packed(tensors, None, REJECT),
            lambda: client.model("n", shapes, optimizer=optimizer, rank=0, initial=tensors),
            lambda: model.push_pull(tensors),
            lambda: model.pull(out=tensors),
            lambda: list(paramserver.replay(rounds, tensors, [], lambda *_: ones)),
            lambda: model.begin().put("w", tensors["w"]),
        ]
        for call in calls:
            with pytest.raises(InvalidArgument, match=f"tensor 'w': .*{pattern}"):
                call()
        assert model.step == 0


@pytest.mark.parametrize("use_orig_params", [False, True])
def test_detached_fsdp_shards_are_recognized_by_their_names(use_orig_params: bool) -> None:
    net = fsdp1(use_orig_params=use_orig_params)
    with pytest.raises(InvalidArgument, match=r"FSDP.*full state dict"):
        packed({name: parameter.detach() for name, parameter in net.named_parameters()}, None, REJECT)


def test_complete_tensors_are_accepted() -> None:
    """Gathered shards, full state dicts, plain subclasses, and expanded or empty tensors keep their values."""
    tensors = {
        "gathered": dtensor().full_tensor(),
        "full_state_dict": fsdp1().state_dict()["weight"],
        "full_state_dict_of_originals": fsdp1(use_orig_params=True).state_dict()["weight"],
        "subclass": torch.ones(SIZE).as_subclass(Tagged),
        "expanded": torch.ones(1).expand(SIZE),
    }
    unpacked = NamedTensors(packed({**tensors, "empty": torch.ones(0, 3)}, None, REJECT).raw)
    assert [name for name in tensors if not np.array_equal(unpacked[name], np.ones(SIZE))] == []
    assert unpacked["empty"].shape == (0, 3)

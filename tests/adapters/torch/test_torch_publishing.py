"""Tests that published PyTorch tensors keep their dtypes and exact values."""

from __future__ import annotations

import pytest
import torch

from paramserver import errors
from paramserver.model.spec import NonFinite
from paramserver.worker.publish.contents import NamedTensors, packed


def round_trip(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return NamedTensors(packed(tensors, None, NonFinite.REJECT).raw).torch()


def test_state_dict_round_trips_with_exact_dtypes_and_values() -> None:
    """Half-precision, float8, integer, boolean and transposed tensors are unchanged by packing and unpacking."""
    torch.manual_seed(3)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4)).bfloat16()
    state = {
        **model.state_dict(),
        "turned": torch.randn(3, 5).half().T,
        "quantized": torch.arange(7, dtype=torch.int8),
        "mask": torch.tensor([True, False]),
        "e4m3": torch.randn(9).to(torch.float8_e4m3fn),
        "e5m2": torch.randn(2, 3).to(torch.float8_e5m2),
    }
    actual = round_trip(state)
    assert actual.keys() == state.keys()
    for name, expected in state.items():
        assert (actual[name].dtype, actual[name].shape) == (expected.dtype, expected.shape), name
        assert torch.equal(actual[name].double(), expected.double()), name
    model.load_state_dict({name: actual[name] for name in model.state_dict()})


def test_every_float8_value_decodes_as_in_pytorch() -> None:
    for dtype in (torch.float8_e4m3fn, torch.float8_e5m2):
        codes = torch.arange(256, dtype=torch.uint8).view(dtype)
        read = NamedTensors(packed({"w": codes}, None, NonFinite.ALLOW).raw)["w"]
        torch.testing.assert_close(torch.from_numpy(read), codes.float(), rtol=0, atol=0, equal_nan=True)


def test_tensor_that_requires_grad_is_rejected() -> None:
    with pytest.raises(errors.InvalidArgument, match=r"tensor 'w'.*detach"):
        packed({"w": torch.ones(2, requires_grad=True)}, None, NonFinite.REJECT)

"""A state dict of any types is published with its bits, and comes back as PyTorch tensors of the same types."""

from __future__ import annotations

import pytest
import torch

from paramserver import errors
from paramserver.model.spec import NonFinite
from paramserver.worker.publish.contents import NamedTensors, packed


def there_and_back(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return NamedTensors(packed(tensors, None, NonFinite.REJECT).raw).torch()


def test_a_state_dict_comes_back_with_its_types_and_bits() -> None:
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
    found = there_and_back(state)
    assert found.keys() == state.keys()
    for name, expected in state.items():
        assert (found[name].dtype, found[name].shape) == (expected.dtype, expected.shape), name
        assert torch.equal(found[name].double(), expected.double()), name
    model.load_state_dict({name: found[name] for name in model.state_dict()})


def test_float8_is_read_as_the_numbers_that_pytorch_reads() -> None:
    for dtype in (torch.float8_e4m3fn, torch.float8_e5m2):
        codes = torch.arange(256, dtype=torch.uint8).view(dtype)
        read = NamedTensors(packed({"w": codes}, None, NonFinite.ALLOW).raw)["w"]
        torch.testing.assert_close(torch.from_numpy(read), codes.float(), rtol=0, atol=0, equal_nan=True)


def test_a_tensor_that_needs_its_gradient_is_named() -> None:
    with pytest.raises(errors.InvalidArgument, match=r"tensor 'w'.*detach"):
        packed({"w": torch.ones(2, requires_grad=True)}, None, NonFinite.REJECT)

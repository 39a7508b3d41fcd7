"""Tests for the PyTorch tensors that the core client API accepts and rejects."""

from __future__ import annotations

import re

import pytest
import torch

import paramserver
from paramserver.errors import InvalidArgument
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster
from tests.unit.worker.helpers import client_of

VALUES = torch.linspace(-3, 3, 64)
RATE = float(LEARNING_RATE)


@pytest.mark.parametrize("kind", [torch.bfloat16, torch.float16, torch.float32, torch.float64], ids=str)
def test_any_float_dtype_works_as_initial_value_gradient_and_output(kind: torch.dtype) -> None:
    """One tensor serves as both initial value and gradient. The update is computed in float32, and `out` receives it
    in the tensor's dtype.
    """
    tensor = VALUES.to(kind)
    with client_of(FakeCluster()) as client:
        model = client.model("m", {"w": (64,)}, optimizer=paramserver.sgd(RATE), rank=0, initial={"w": tensor})
        assert torch.equal(torch.from_numpy(model.pull()["w"]), tensor.float())
        into = torch.zeros_like(tensor)
        after = torch.from_numpy(model.push_pull({"w": tensor}, out={"w": into}).result()["w"])
        assert torch.equal(after, tensor.float() - RATE * tensor.float())
        assert torch.equal(into, after.to(kind))


@pytest.mark.parametrize(
    ("tensor", "pattern"),
    [
        (VALUES.clone().requires_grad_(), r"requires? grad.*detach\(\)"),
        (VALUES.to_sparse(), r"layout.*to_dense\(\)"),
        (torch.complex(VALUES, VALUES).conj().imag, r"negative bit.*resolve_neg\(\)"),
        (torch.zeros(64, device="meta"), "meta"),
        (VALUES.to(torch.float8_e4m3fn), "float8_e4m3fn"),
        (VALUES.long(), "floats, received int64"),
    ],
    ids=["gradient", "sparse", "negated", "meta", "float8", "integers"],
)
def test_unsupported_tensor_is_rejected_with_its_name_and_cause(tensor: torch.Tensor, pattern: str) -> None:
    """Each unsupported tensor raises as an initial value, as a gradient and as an output."""
    with client_of(FakeCluster()) as client:
        with pytest.raises(InvalidArgument) as caught:
            client.model("m", {"w": (64,)}, optimizer=paramserver.sgd(RATE), rank=0, initial={"w": tensor})
        assert re.search(f"initial: tensor 'w': .*{pattern}", str(caught.value)), caught.value
        model = client.model("n", {"w": (64,)}, optimizer=paramserver.sgd(RATE), rank=0, initial={"w": VALUES})
        with pytest.raises(InvalidArgument, match=f"tensor 'w': .*{pattern}"):
            model.push_pull({"w": tensor})
        with pytest.raises(InvalidArgument, match="out: tensor 'w': "):
            model.pull(out={"w": tensor})

"""PyTorch tensors as the keys and gradients of a table."""

from __future__ import annotations

import pytest
import torch

import paramserver
from tests.adapters.devices import DEVICE


@pytest.mark.cuda
def test_lookups_and_pushes_take_tensors_and_train_like_a_sparse_embedding(servers: str) -> None:
    """Three Adagrad steps with tensor keys match `nn.Embedding`. Empty keys work, and float keys raise."""
    tables = {"ids": paramserver.table(3, paramserver.adagrad(0.1), max_rows=100, buckets=4)}
    with paramserver.connect(servers) as client, client.model("tensors as keys", tables=tables, rank=0) as model:
        table, everything = model.tables["ids"], torch.arange(10, device=DEVICE)
        local = torch.nn.Embedding.from_pretrained(table.lookup(everything), freeze=False, sparse=DEVICE == "cpu")
        optimizer = torch.optim.Adagrad(local.parameters(), lr=0.1)
        for step in range(3):
            keys = torch.randint(10, (2, 6), generator=torch.Generator().manual_seed(step), dtype=torch.int32).T
            keys = keys.to(DEVICE)
            rows = table.lookup(keys).requires_grad_()
            optimizer.zero_grad()
            for embeddings in (rows, local(keys)):
                (embeddings - 1).square().sum().backward()
            optimizer.step()
            model.push(rows={"ids": (keys, rows.grad)}).result()
        torch.testing.assert_close(table.lookup(everything), local.weight.detach())
        model.push(rows={"ids": (torch.tensor([50]), torch.ones(1, 3, dtype=torch.bfloat16, device=DEVICE))}).result()
        assert table.lookup(torch.empty(0, dtype=torch.int64)).shape == (0, 3)
        with pytest.raises(paramserver.errors.InvalidArgument, match="expected 64-bit integers, received float32"):
            table.lookup(torch.zeros(2))

"""The errors of a collection name the user's tables and keys, although the servers store these tables as one."""

import pytest
import torch

import paramserver
from paramserver.errors import FailedPrecondition, InvalidArgument, NonFinite, SpecMismatch
from paramserver.torch import DistributedOptimizer, EmbeddingCollection, attach_tables

BATCH = {"user": torch.tensor([7]), "item": torch.tensor([3])}


def collection(*names):
    return EmbeddingCollection([{"name": name, "num_embeddings": 9, "embedding_dim": 4} for name in names])


def test_errors_name_the_tables_of_a_collection(servers):
    """An unsupported optimizer, an infinite or modified gradient, and mismatched tables each raise an error that
    contains the user's table names.
    """
    with paramserver.connect(servers, timeout=100) as client:

        def distributed(net, kind=torch.optim.Adagrad):
            return DistributedOptimizer(kind(net.parameters()), net, name="table-names", servers=client)

        net = collection("user", "item")
        with pytest.raises(InvalidArgument, match=r"stores 'item', 'user'\) cannot use the optimizer.*; give"):
            distributed(net, torch.optim.RMSprop)
        with distributed(net) as optimizer:
            for name, key in BATCH.items():
                (net(BATCH)[name] * torch.inf).sum().backward()
                with pytest.raises(NonFinite, match=f"inf in table '{name}' at key {int(key)};"):
                    optimizer.step()
                optimizer.zero_grad()
            net(BATCH)["user"].sum().backward()
            torch.nn.utils.clip_grad_norm_(net.parameters(), 0.1)
            with pytest.raises(FailedPrecondition, match=r"stores 'item', 'user'\): its gradient was changed"):
                optimizer.step()
            with pytest.raises(InvalidArgument, match=r"no table 'shop'"):
                attach_tables(collection("user", "shop"), optimizer.model.tables)
        with pytest.raises(SpecMismatch, match="'shop', 'user'"):
            distributed(collection("user", "shop"))

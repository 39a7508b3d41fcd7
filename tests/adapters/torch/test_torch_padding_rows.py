"""Readers that know nothing about padding get zeros for a collection's padding key."""

import itertools

import numpy as np
import pytest
import torch

import paramserver
from paramserver import Change
from paramserver.net.channels import open_channel
from paramserver.torch import DistributedOptimizer, EmbeddingBagCollection
from paramserver.v1.reader_pb2 import GetRowsRequest, TableKeys
from paramserver.v1.reader_pb2_grpc import ReaderStub

PADDING = 3
BAG = [7, 8, PADDING, PADDING]
NAMES = (f"padding-{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def client(servers):
    with paramserver.connect(servers, timeout=100) as connected:
        yield connected


def collection(names="ab", **options):
    tables = [{"name": name, "num_embeddings": 10, "embedding_dim": 4} for name in names]
    return torch.nn.ModuleDict({"sparse": EmbeddingBagCollection(tables, **options)})


def trained(client, net, name, steps=1, **options):
    """Train on `BAG`, and return the pooled row of each table."""
    sgd, batch = torch.optim.SGD(net.parameters(), 0.1), dict.fromkeys("abc", torch.tensor([BAG]))
    with DistributedOptimizer(sgd, net, name=name, servers=client, **options) as optimizer:
        for _ in optimizer.model.steps(optimizer.model.step + steps):
            optimizer.zero_grad()
            sum(one.sum() for one in net["sparse"](batch).values()).backward()
            optimizer.step()
        return {table: one.detach().numpy()[0] for table, one in net["sparse"](batch).items()}


def served(client, name, table):
    with open_channel(next(iter(client.nodes.values()))) as channel:
        response = ReaderStub(channel).GetRows(GetRowsRequest(model=name, tables=[TableKeys(table=table, keys=BAG)]))
    return np.array(response.tables[0].values, np.float32).reshape(len(BAG), -1)


def assert_served_as_trained(client, name, pooled):
    for table, row in pooled.items():
        np.testing.assert_allclose(served(client, name, table).sum(axis=0), row, atol=1e-6)


@pytest.mark.parametrize("options", [{}, {"any_key": True}, {"expire_after_steps": 2}], ids=str)
def test_the_sum_of_a_padded_bag_equals_the_collections(client, options):
    """Table b has padding. It is shared with table a, or stored alone, or would lose a row that is never updated."""
    name, net = next(NAMES), collection(padding_idx={"b": PADDING}, **options)
    assert_served_as_trained(client, name, trained(client, net, name, steps=5))
    assert not client.model(name).tables["b"].lookup([PADDING]).any()


def test_initial_rows_and_an_added_table_get_the_zero_row(client):
    name, ones = next(NAMES), {"b": (np.arange(10), np.ones((10, 4), np.float32))}
    assert_served_as_trained(client, name, trained(client, collection(padding_idx=PADDING), name, initial_rows=ones))
    changed = trained(client, collection("abc", padding_idx=PADDING), name, change=Change())
    assert_served_as_trained(client, name, changed)


def test_an_existing_model_without_room_for_the_zero_row_is_rejected(client):
    name, options = next(NAMES), {"any_key": True, "max_rows": 3, "buckets": 1}
    trained(client, collection("a", **options), name)
    with pytest.raises(paramserver.errors.ParameterServerError, match="max_rows"):
        trained(client, collection("a", padding_idx=0, **options), name, steps=0)


def test_an_existing_model_gets_the_zero_row_unless_it_stores_another(client, caplog):
    """As in earlier releases, table b has no row for the key. Table a has trained that row, which must be kept."""
    name = next(NAMES)
    trained(client, collection(), name)
    client.model(name).tables["b"].delete([PADDING])
    before = served(client, name, "a")
    pooled = trained(client, collection(padding_idx=PADDING), name, steps=0)
    assert_served_as_trained(client, name, {"b": pooled["b"]})
    assert (served(client, name, "a") == before).all()
    assert "stores a row for a padding key" in caplog.text

"""The plain client reads and creates PyTorch tensors on the caller's stream and GPU (S24 device-arrays)."""

import pytest
import torch

import paramserver
from tests.adapters.devices import DEVICE

SGD = paramserver.sgd(0.25)
TABLES = {"ids": paramserver.table(2, SGD, max_rows=10)}


def initial(client, name, ones):
    return client.model(name, {"w": (1, 2)}, optimizer=SGD, initial={"w": ones}).pull()["w"]


def initial_from_a_function(client, name, ones):
    return client.model(name, {"w": (1, 2)}, optimizer=SGD, initial=lambda: {"w": ones}).pull()["w"]


def initial_rows(client, name, ones):
    return client.model(name, tables=TABLES, initial_rows={"ids": ([1], ones)}).tables["ids"].lookup([1])


def change(client, name, ones):
    client.model(name, optimizer=SGD, initial={"old": torch.ones(1)}).close()
    values = {"old": torch.ones(1), "w": ones}
    return client.model(name, optimizer=SGD, initial=values, change=paramserver.Change()).pull()["w"]


def publish(client, name, ones):
    with paramserver.Publisher(client, name) as publisher:
        publisher.publish({"w": ones}, version=1)
    return paramserver.Subscriber(client, name).pull()["w"]


def lookup_later(client, name, ones):
    table = client.model(name, tables=TABLES, initial_rows={"ids": ([1], [[1.0, 1.0]])}).tables["ids"]
    rows = table.lookup_later(torch.ones(1, dtype=torch.int64, device=ones.device)).result()
    assert rows.device == ones.device
    return rows


@pytest.mark.parametrize("call", [initial, initial_from_a_function, initial_rows, change, publish, lookup_later])
def test_every_copy_runs_on_the_stream_of_the_caller(servers, monkeypatch, call):
    """The client copies on threads of its own, whose current stream would otherwise be the default stream."""
    streams, stream = [], torch.cuda.Stream(DEVICE)

    def recorded(copy):
        return lambda *arguments: streams.append(torch.cuda.current_stream(DEVICE)) or copy(*arguments)

    monkeypatch.setattr(torch.Tensor, "cpu", recorded(torch.Tensor.cpu))
    monkeypatch.setattr(torch.Tensor, "to", recorded(torch.Tensor.to))
    with paramserver.connect(servers) as client, torch.cuda.stream(stream):
        values = call(client, f"stream-{call.__name__}", torch.ones(1, 2, device=DEVICE))
        assert torch.cuda.current_stream() == stream
        assert values.tolist() == [[1, 1]]
    assert set(streams) == {stream}

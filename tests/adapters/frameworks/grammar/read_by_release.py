"""Opens with a released client what today's client has stored. Usage: read_by_release.py SERVERS"""

import sys

import pytest
import torch

import paramserver.torch
from paramserver.errors import InvalidArgument, ProtocolError, SpecMismatch


def run(name, servers, count, **options):
    """Train up to step `count`, and return the steps that ran."""
    net, ran = torch.nn.Linear(2, 1), []
    sgd = torch.optim.SGD(net.parameters(), 0.1)
    with paramserver.torch.Run(name, servers=servers, every=1, net=net, optimizer=sgd, **options) as job:
        for step in job.steps(count):
            net(torch.ones(2)).backward()
            sgd.step()
            sgd.zero_grad()
            ran.append(step)
    return ran


def tables(name, servers):
    """Subtract 1 from a row of two tables that share storage, and return how often that has happened."""
    names = ("user", "item")
    configs = [{"name": one, "num_embeddings": 9, "embedding_dim": 1} for one in names]
    net, keys = paramserver.torch.EmbeddingCollection(configs), {one: torch.tensor([3]) for one in names}
    sgd = torch.optim.SGD(net.parameters(), 1.0)
    with paramserver.torch.DistributedOptimizer(sgd, net, name=name, servers=servers) as optimizer:
        for _ in range(optimizer.model.step, optimizer.model.step + 1):
            sum(net(keys).values()).sum().backward()
            optimizer.step()
        with torch.no_grad():
            (count,) = {round(-row.item()) for row in net(keys).values()}
    return count


if __name__ == "__main__":
    assert not hasattr(paramserver.torch.Run, "boundary"), "this is not the released client"
    with pytest.raises(ProtocolError, match="upgrade this client"):
        run("in-files", sys.argv[1], 9)
    with pytest.raises(SpecMismatch, match="only the stored run has"):
        run("on-servers", sys.argv[1], 9)
    with pytest.raises(InvalidArgument, match="members"):
        tables("shared", sys.argv[1])
    assert [tables("released", sys.argv[1]) for _ in range(2)] == [1, 2]

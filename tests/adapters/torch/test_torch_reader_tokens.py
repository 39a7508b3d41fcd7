"""A reader's token fetches the weights of a run on the servers, but nothing else (A2 readers-get-weights)."""

import pytest
import torch

import paramserver
from paramserver.errors import FailedPrecondition
from paramserver.torch import Run, Versions
from tests.process.tokens_helpers import cluster as cluster
from tests.process.tokens_helpers import folder as folder
from tests.process.tokens_helpers import made


def test_a_reader_gets_only_the_weights_of_a_run(cluster, folder, tmp_path):
    """The same holds for a run that was loaded from a saved file. The optimizer's state still resumes."""
    net = torch.nn.Linear(200, 200)
    optimizer = torch.optim.Adam(net.parameters())
    with Run("trained", servers=cluster.endpoints, net=net, optimizer=optimizer) as run:
        for _ in run.steps(2):
            net(torch.randn(200)).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    with Versions("trained", servers=cluster.endpoints) as versions:
        versions.save(tmp_path / "saved.pt")
    torch.testing.assert_close(torch.load(tmp_path / "saved.pt")["optimizer"]["state"], optimizer.state_dict()["state"])
    with Versions("loaded", servers=cluster.endpoints) as versions:
        versions.load(tmp_path / "saved.pt")
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "reader")) as reader:
        for name in ("trained", "loaded"):
            torch.testing.assert_close(paramserver.Subscriber(reader, name).pull().torch(), dict(net.state_dict()))
            with Versions(name, servers=reader) as versions:
                assert [one.step for one in versions.list()] == [2]
                with pytest.raises(FailedPrecondition, match="covers only weights"):
                    versions.save(tmp_path / "leaked.pt")

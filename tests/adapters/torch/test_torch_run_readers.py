"""A run is stored with a worker's token, and mirrored and served with a reader's token."""

from __future__ import annotations

import http.client
import json
from contextlib import closing

import pytest
import torch
from safetensors.torch import load_file

from paramserver import errors
from paramserver.cli import main
from paramserver.lab.cluster import PARAMSERVER, wait_for
from paramserver.net.tls import ACCESS_TOKEN
from paramserver.processes.ports import ReservedPorts
from paramserver.torch import Run
from tests.process.tokens_helpers import cluster as cluster
from tests.process.tokens_helpers import folder as folder
from tests.process.tokens_helpers import made


@pytest.fixture
def address():
    with ReservedPorts(1) as ports:
        yield f"127.0.0.1:{ports.numbers[0]}"


def test_readers_follow_a_run_with_tokens_that_are_limited_to_its_name(cluster, folder, tmp_path, monkeypatch, address):
    """A reader's token can serve and mirror new versions. Writing with it, or under another name, is rejected."""
    tokens = {role: made(cluster, folder, role, models="job").access_token for role in ("worker", "reader")}
    net = torch.nn.Linear(2, 1)

    def train_until(steps, role="worker", name="job"):
        monkeypatch.setenv(ACCESS_TOKEN, tokens[role])
        with Run(name, servers=cluster.endpoints, net=net) as run:
            for step in run.steps(steps):
                net.bias.data.fill_(step + 1)

    def prediction():
        with closing(http.client.HTTPConnection(address)) as connection:
            connection.request("POST", "/predict", "[0]")
            return json.load(connection.getresponse())["predictions"]

    train_until(2)
    (tmp_path / "bias.py").write_text("def predict(weights, inputs):\n    return weights['bias']\n")
    monkeypatch.chdir(tmp_path)
    flags = ["--module", "bias:predict", "--listen", address, "--servers", cluster.endpoints]
    server = cluster.start_child("serve", [*PARAMSERVER, "serve", "job", *flags], {ACCESS_TOKEN: tokens["reader"]})
    server.await_line("ready", 120)
    assert prediction() == [2]
    train_until(3)
    wait_for(lambda: prediction() == [3], "the next version", 120)
    for role, name in (("worker", "other"), ("reader", "job")):
        with pytest.raises(errors.FailedPrecondition, match="token"):
            train_until(4, role, name)
    assert main(["weights", "mirror", "job", "mirror", "--count", "1", "--servers", cluster.endpoints]) == 0
    torch.testing.assert_close(load_file("mirror/latest/model.safetensors"), net.state_dict(), rtol=0, atol=0)

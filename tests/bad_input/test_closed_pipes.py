"""A reader of the output that leaves, as `head` does, changes neither a command's work nor its exit code."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.cli import codes, entry
from paramserver.lab.cluster import Cluster, ServerOptions

WEIGHTS = {"w": np.ones(3, np.float32)}


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[paramserver.Client]:
    options = ServerOptions(flags=("--segment-bytes", str(1 << 20)))
    with Cluster(1, folder=tmp_path_factory.mktemp("closed-pipes"), options=options) as running:
        running.await_leaders(range(2))
        with paramserver.connect(running.addresses[1]) as connected:
            yield connected


def unread(client: paramserver.Client, *words: str) -> int:
    """The exit code of a command whose first line already meets a closed pipe."""
    read, write = os.pipe()
    os.close(read)
    with open(write, "w", buffering=1) as pipe, contextlib.redirect_stdout(pipe), contextlib.redirect_stderr(pipe):
        return entry.run([*words, "--servers", client.nodes[1]])


def test_a_backup_is_made_and_restored_to_its_end(client: paramserver.Client, tmp_path: Path) -> None:
    for name in "abc":
        client.model(name, WEIGHTS, optimizer=paramserver.sgd(0.1), initial=WEIGHTS).close()
    assert unread(client, "backup", "create", str(tmp_path)) == codes.OK
    assert entry.run(["backup", "verify", str(tmp_path)]) == codes.OK
    for model in client.models():
        with contextlib.suppress(paramserver.errors.NotFound):  # a version goes with its name
            client.delete(model.name)
    assert unread(client, "backup", "restore", str(tmp_path)) == codes.OK
    assert {model.name for model in client.models()} >= set("abc")


def test_a_check_that_failed_keeps_its_exit_code(client: paramserver.Client) -> None:
    assert unread(client, "health", "--without", "1") == codes.CHECK_FAILED


def test_following_ends_with_its_reader(client: paramserver.Client) -> None:
    with paramserver.Publisher(client, "policy") as publisher:
        publisher.publish(WEIGHTS, version=1)
    assert unread(client, "weights", "follow", "policy") == codes.OK

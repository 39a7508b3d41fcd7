"""Closing a command's output pipe early, as `head` does, changes neither its work nor its exit code."""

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


def run_with_closed_pipe(client: paramserver.Client, *args: str) -> int:
    """Run a command whose output pipe has no reader, and return its exit code."""
    read, write = os.pipe()
    os.close(read)
    with open(write, "w", buffering=1) as pipe, contextlib.redirect_stdout(pipe), contextlib.redirect_stderr(pipe):
        return entry.run([*args, "--servers", client.nodes[1]])


def test_backup_and_restore_complete_with_closed_pipe(client: paramserver.Client, tmp_path: Path) -> None:
    """Three models are backed up, deleted and restored. Both commands succeed although they cannot print."""
    for name in "abc":
        client.model(name, WEIGHTS, optimizer=paramserver.sgd(0.1), initial=WEIGHTS).close()
    assert run_with_closed_pipe(client, "backup", "create", str(tmp_path)) == codes.OK
    assert entry.run(["backup", "verify", str(tmp_path)]) == codes.OK
    for model in client.models():
        with contextlib.suppress(paramserver.errors.NotFound):  # Deleting a published name deletes its versions.
            client.delete(model.name)
    assert run_with_closed_pipe(client, "backup", "restore", str(tmp_path)) == codes.OK
    assert {model.name for model in client.models()} >= set("abc")


def test_failed_health_check_keeps_exit_code_with_closed_pipe(client: paramserver.Client) -> None:
    assert run_with_closed_pipe(client, "health", "--without", "1") == codes.CHECK_FAILED


def test_weights_follow_exits_when_pipe_is_closed(client: paramserver.Client) -> None:
    with paramserver.Publisher(client, "policy") as publisher:
        publisher.publish(WEIGHTS, version=1)
    assert run_with_closed_pipe(client, "weights", "follow", "policy") == codes.OK

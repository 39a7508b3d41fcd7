"""A program with open clients exits promptly and silently, regardless of how it exits."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.ports import ReservedPorts
from tests.process.small import SMALL

ROOT = Path(__file__).parents[2]
LONG_LEASES = ServerOptions(flags=(*SMALL.flags, "--lease-ms", "300000"))
BEGIN = """
import asyncio, signal, sys, threading
import numpy as np
import paramserver
from paramserver import aio

servers, name, nobody = sys.argv[1:]
zeros = {"w": np.zeros(1000, np.float32)}

def model_of(client):
    return client.model(name, zeros, optimizer=paramserver.sgd(0.1), rank=0, initial=zeros)
"""
ENDINGS = {
    "a client left open in a step": """
model = model_of(paramserver.connect(servers))
going = model.push_pull(zeros)
""",
    "exit in a with block": """
with paramserver.connect(servers) as client:
    model_of(client)
    sys.exit()
""",
    "ctrl-c": """
signal.signal(signal.SIGINT, signal.default_int_handler)  # A background process ignores SIGINT.
with paramserver.connect(servers) as client:
    model = model_of(client)
    try:
        threading.Timer(0.1, signal.raise_signal, (signal.SIGINT,)).start()
        while True:
            model.push_pull(zeros).result()
    except KeyboardInterrupt:
        sys.exit()
""",
    "several clients, blocking and awaited": """
def one():
    with paramserver.connect(servers) as client:
        client.models()

async def main():
    async with aio.connect(servers) as client, aio.connect(servers) as other:
        await asyncio.gather(client.models(), other.models(), *(asyncio.to_thread(one) for _ in range(6)))

asyncio.run(main())
asyncio.run(main())
one()
""",
    "a daemon thread at work": """
begun = threading.Event()

def work():
    with paramserver.connect(servers) as client:
        while True:
            client.models()
            begun.set()

threading.Thread(target=work, daemon=True).start()
begun.wait()
""",
    "a daemon thread that connects": """
threading.Thread(target=paramserver.connect, args=(nobody,), daemon=True).start()
""",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(1, folder=tmp_path_factory.mktemp("cluster"), options=LONG_LEASES) as running:
        yield running


@pytest.mark.parametrize("ending", ENDINGS)
def test_program_exits_cleanly_without_output(cluster: Cluster, ending: str) -> None:
    """Each script ends in a different way, such as mid-step or on Ctrl-C. It exits with 0 and prints nothing."""
    command = [sys.executable, "-c", BEGIN + ENDINGS[ending], cluster.endpoints, ending.replace(" ", "-")]
    with ReservedPorts(1) as silent:
        command.append(f"{silent.host}:{silent.numbers[0]}")
        result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


@pytest.mark.parametrize("crashes", [False, True])
def test_unclosed_model_releases_rank_unless_script_crashes(cluster: Cluster, crashes: bool) -> None:
    """Like the README's example, a script closes nothing. A normal exit frees its rank, but a crash keeps the lease."""
    script = BEGIN + "model = model_of(paramserver.connect(servers))\n" + "1 / 0" * crashes
    name = f"left-open-{crashes}"
    result = subprocess.run([sys.executable, "-c", script, cluster.endpoints, name, ""], cwd=ROOT, capture_output=True)
    assert result.returncode == crashes, result.stderr
    with paramserver.connect(cluster.endpoints) as client:
        assert client.describe(name).ranks[0].held == crashes

"""Readers and `paramserver serve` after two of three servers were killed."""

from __future__ import annotations

import asyncio
import json
import sys

import pytest

import paramserver
import paramserver.aio
from paramserver.cli import codes, main
from paramserver.errors import DeadlineExceeded
from paramserver.lab.cluster import Cluster, ServerOptions, wait_for
from paramserver.processes.ports import ReservedPorts
from tests.process.serving_helpers import await_ready, get_text, post_predict
from tests.process.small import SMALL
from tests.process.tables_helpers import ONES, first_column, ones, opened

PREDICTOR = "def predict(weights, keys):\n    return weights.tables['ids'].lookup(keys)[:, 0]\n"


def staleness(port: int) -> str:
    lines = get_text(port, "/metrics")[1].splitlines()
    return next(line.split()[-1] for line in lines if line.startswith("paramserver_serving_staleness_seconds"))


async def pull_in_asyncio(endpoints: str) -> list[float]:
    async with paramserver.aio.connect(endpoints) as client:
        return (await (await client.model("m", consistency=paramserver.ALLOW_STALE)).pull())["w"].tolist()


def test_readers_and_serve_outlive_the_majority(tmp_path, capsys):
    """New readers open the model on the survivor. One `serve` fails its requests, and one starts with --allow-stale."""
    (tmp_path / "rows.py").write_text(PREDICTOR)
    with Cluster(options=ServerOptions(flags=SMALL.flags)) as cluster, ReservedPorts(2) as ports:
        strict, tolerant = ports.numbers

        def serve(port: int, *flags: str) -> None:
            command = [sys.executable, "-m", "paramserver", "serve", "m", "--module", "rows:predict", *flags]
            command += ["--cache-rows", "0", "--listen", f"127.0.0.1:{port}", "--servers", cluster.endpoints]
            await_ready(cluster.start_child(f"serve at {port}", command, {"PYTHONPATH": str(tmp_path)}))

        with paramserver.connect(cluster.endpoints) as client:
            opened(client, "m").push_pull(ONES, rows=ones([1])).result()

        def has_applied_everything() -> bool:
            states = [state for node in cluster.statuses() for state in node.groups]
            return len({(state.group, state.applied_index) for state in states}) == len(states) // 3

        serve(strict, "--timeout", "2")
        wait_for(has_applied_everything, "all replicas to apply the push", 60)
        cluster.kill(1), cluster.kill(2)

        serve(tolerant, "--allow-stale")
        assert post_predict(tolerant, "[1, 2]")[1]["predictions"] == [-1, 0]
        assert (get_text(tolerant, "/readyz")[0], staleness(tolerant)) == (200, "+Inf")
        status, cause = post_predict(strict, "[1]")
        assert (status, "--allow-stale" in cause, get_text(strict, "/readyz")[0]) == (503, True, 503)
        with paramserver.connect(cluster.endpoints) as client:
            reader = client.model("m", consistency=paramserver.ALLOW_STALE)
            assert first_column(reader, [1]) == [-1]
            with pytest.raises(DeadlineExceeded):
                first_column(reader, [1], consistency=paramserver.LINEARIZABLE, timeout=0.2)
            with pytest.raises(DeadlineExceeded):  # The survivor cannot prove that a model does not exist.
                client.model("other", consistency=paramserver.ALLOW_STALE, timeout=0.5)
        assert asyncio.run(pull_in_asyncio(cluster.endpoints)) == [0, 0, 0]
        read = ["table", "read", "m", "ids", "--keys", "1", "--json", "--servers", cluster.endpoints]
        assert main([*read, "--allow-stale"]) == codes.OK
        printed = json.loads(capsys.readouterr().out)
        assert (printed["rows"][0][0], printed["stored"], printed["confirmed"]) == (-1, None, False)
        assert main([*read, "--timeout", "2"]) == codes.UNREACHABLE
        assert "pass --allow-stale" in "".join(capsys.readouterr())

        cluster.start_server(1)
        wait_for(lambda: post_predict(strict, "[1]")[0] == 200, "the end of the outage", 60)
        wait_for(lambda: staleness(tolerant) != "+Inf", "a confirmation", 60)

"""`paramserver serve` and `model export` on real processes (P1 whole-versions, P2 never-backwards)."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.cli import codes, entry
from paramserver.lab.cluster import Cluster, wait_for
from paramserver.processes.ports import ReservedPorts
from paramserver.worker.bundled.data import digits
from paramserver.worker.bundled.training.mlp import Mlp
from tests.process.serving_helpers import MODULE, await_ready, post_predict, serve
from tests.process.small import SMALL


def state(version: int) -> dict[str, np.ndarray]:
    return {name: np.full(size, version, np.float32) for name, size in (("w", 3), ("large", 100_000), ("last", 5))}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(1, folder=tmp_path_factory.mktemp("serving"), options=SMALL) as running:
        running.await_leaders(range(2))
        yield running


@pytest.fixture
def client(cluster: Cluster) -> Iterator[paramserver.Client]:
    with paramserver.connect(cluster.endpoints, timeout=30) as connected:
        yield connected


@pytest.mark.timeout(120)
def test_no_request_is_dropped_or_served_from_mixed_weights(
    cluster: Cluster, client: paramserver.Client, tmp_path: Path
) -> None:
    """Four clients query two processes through eight version changes, and each response uses one version. One
    process then stops cleanly under load.
    """
    last = 8
    with ReservedPorts(2) as ports, paramserver.Publisher(client, "policy") as publisher:
        publisher.publish(state(0), version=0)
        served = [serve(cluster, tmp_path, port, "policy", "--module", "served:Values") for port in ports.numbers]
        await_ready(*served)
        seen: dict[int, list[int]] = {index: [0] for index in range(4)}
        problems: list[str] = []

        def ask(index: int) -> None:
            """Send requests until the last version. Clients 0 and 1 keep their connections, and the others
            reconnect.
            """
            port = ports.numbers[index % 2]
            kept = http.client.HTTPConnection("127.0.0.1", port, timeout=60) if index < 2 else None
            versions = seen[index]
            try:
                while versions[-1] != last:
                    status, response = post_predict(port, "0", kept)
                    if (
                        status != 200
                        or response["predictions"] != [response["version"]]
                        or response["version"] < versions[-1]
                    ):
                        problems.append(f"{status}: {response} after {versions[-1]}")
                        return
                    versions.append(response["version"])
            except (OSError, http.client.HTTPException) as error:
                problems.append(repr(error))
            finally:
                if kept is not None:
                    kept.close()

        clients = [threading.Thread(target=ask, args=(index,)) for index in range(4)]
        for thread in clients:
            thread.start()
        for version in range(1, last + 1):
            publisher.publish(state(version), version=version)
            # Wait for all clients, so that every version change happens under load.
            wait_for(
                lambda at=version: bool(problems) or all(versions[-1] == at for versions in seen.values()),
                f"responses with version {version}",
                60,
            )
        for thread in clients:
            thread.join()
        assert not problems
        assert all(versions[-1] == last for versions in seen.values())

        exits: list[int] = []
        ending = threading.Thread(target=lambda: exits.append(served[0].terminate(60)))
        connection = http.client.HTTPConnection("127.0.0.1", ports.numbers[0], timeout=60)
        connection.connect()
        ending.start()
        # The process announces its shutdown in a response. If this test stalls, the process may have exited already.
        with contextlib.suppress(http.client.RemoteDisconnected, ConnectionError):
            while connection.sock is not None:
                assert post_predict(ports.numbers[0], "0", connection)[0] == 200
        ending.join()
        assert exits == [codes.OK]


@pytest.mark.timeout(120)
def test_serve_reports_bad_requests_and_survives_outage(
    cluster: Cluster, client: paramserver.Client, tmp_path: Path
) -> None:
    """Bad requests get a status and a cause. Predictions continue while the cluster is down, and the next version is
    served after it returns.
    """
    with ReservedPorts(1) as ports, paramserver.Publisher(client, "linear") as publisher:
        publisher.publish({"w": np.array([[1.0], [2.0]], np.float32)}, version=7)
        (port,) = ports.numbers
        served = serve(cluster, tmp_path, port, "linear", "--module", "served:product", "--request-bytes-max", "100")
        await_ready(served)
        assert post_predict(port, "[[1, 1], [2, 0]]") == (
            200,
            {"version": 7, "epoch": 1, "predictions": [[3.0], [2.0]]},
        )
        for body, status, cause in (
            ("[1, 2", 400, "expected JSON"),
            ("[NaN, 1]", 400, "NaN"),
            ("[1, 2, 3]", 400, "mismatch"),
            ("[" * 99, 400, "expected JSON"),
            ("0" * 101, 413, "at most 100"),
            ('["a", "b"]', 400, "TypeError"),
            ("[1e400, 1]", 500, "cannot be encoded as JSON"),
        ):
            actual_status, text = post_predict(port, body)
            assert (actual_status, cause in text) == (status, True), text
        cluster.kill(1)
        assert post_predict(port, "[1, 1]")[1]["predictions"] == [3.0]
        cluster.restart(1)
        cluster.await_leaders(range(2))
        publisher.publish({"w": np.array([[2.0], [2.0]], np.float32)}, version=8, timeout=60)
        wait_for(lambda: post_predict(port, "[1, 1]")[1]["version"] == 8, "the next version to be served", 30)

        def scraped() -> dict[str, str] | None:
            """Return the metrics, or None while the lag is unknown because the servers respond slowly."""
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
                connection.request("GET", "/metrics")
                metrics = dict(line.rsplit(" ", 1) for line in connection.getresponse().read().decode().splitlines())
            return (
                None
                if np.isnan(float(metrics.get('paramserver_serving_lag_versions{model="linear"}', "nan")))
                else metrics
            )

        series = wait_for(scraped, "the lag to be known", 30)
        assert float(series['paramserver_serving_version{model="linear"}']) == 8
        assert float(series['paramserver_serving_lag_versions{model="linear"}']) == 0
        assert float(series['paramserver_serving_requests_total{model="linear",status="500"}']) == 1


@pytest.mark.timeout(120)
def test_serve_predicts_with_bundled_network(cluster: Cluster, client: paramserver.Client, tmp_path: Path) -> None:
    """Served digit predictions match the local network's. Wrong image sizes and unrelated weights are rejected."""
    network = Mlp((64, 128, 64, 10))
    weights, data = network.initial(3), digits.load()
    with ReservedPorts(1) as ports, paramserver.Publisher(client, "net") as publisher:
        publisher.publish(weights, version=1)
        (port,) = ports.numbers
        await_ready(serve(cluster, tmp_path, port, "net", "--data", "digits"))
        expected = network.logits(weights, data.held_out_images()[:20]).argmax(axis=1)
        predictions = post_predict(port, json.dumps(data.held_out.pixels[:20].tolist()))[1]["predictions"]
        assert [prediction["class"] for prediction in predictions] == expected.tolist()
        status, cause = post_predict(port, "[[[1, 2], [3, 4]]]")
        assert (status, "8 rows of 8 pixels from 0 to 16; got 1 x 2 x 2" in cause) == (400, True)
        publisher.publish({"w": np.zeros(3, np.float32)}, version=2)
        assert post_predict(port, "[]")[0] == 400
    with ReservedPorts(1) as ports:
        other = serve(cluster, tmp_path, ports.numbers[0], "net", "--data", "digits")
        assert other.wait(60) == codes.CHECK_FAILED
        assert "the weights do not fit a bundled network for 10 classes and 8 x 8 pixels" in other.last_words()


@pytest.mark.timeout(120)
def test_guide_example_prints_documented_output(cluster: Cluster, tmp_path: Path) -> None:
    """The serving guide's commands run with only the addresses and the model name replaced."""
    page = Path(__file__).parents[2] / "docs" / "guide" / "serving.md"
    module, commands, expected = re.findall(r"```[a-z]*\n(.*?)```", page.read_text(), re.DOTALL)[:3]
    (tmp_path / "my_model.py").write_text(module)
    for name, args in (("paramserver", "-m paramserver"), ("python", "")):
        (tmp_path / name).write_text(f'#!/bin/sh\nexec "{sys.executable}" {args} "$@"\n')
        (tmp_path / name).chmod(0o755)
    with ReservedPorts(1) as ports:
        address = f"127.0.0.1:{ports.numbers[0]}"
        commands = re.sub(r"(?<=PARAMSERVER_SERVERS=)\S+", cluster.endpoints, commands).replace("linear", "guide")
        commands = commands.replace("127.0.0.1:8000", address).replace(" &\n", f" --listen {address} &\n")
        script = f"set -e\ncd '{tmp_path}'\ntrap 'kill $(jobs -p); wait' EXIT\n{commands}echo"
        variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(page.parents[2])}
        shell = cluster.start_child("guide", ["/bin/bash", "-c", script], variables)
        assert shell.wait(100) == 0, shell.last_words()
    assert expected.strip() in shell.output()


def test_export_is_served_without_cluster(
    cluster: Cluster, client: paramserver.Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Published and trained models are exported. `serve --weights` predicts from the pruned int8 file alone."""
    path, initial = tmp_path / "small.safetensors", {"w": np.array([[128.0], [2.0], [-126.0], [0.5]], np.float32)}

    def export(name: str, *args: str) -> tuple[int, str]:
        code = entry.run(["model", "export", name, str(path), *args, "--servers", cluster.endpoints])
        return code, "".join(capsys.readouterr())

    for fraction in ("1", "-0.1", "nan", "50%"):
        code, text = export("trained", f"--prune={fraction}")
        assert (code, "at least 0 and below 1" in text) == (2, True)
    assert export("mistyped")[0] == 2
    with paramserver.Publisher(client, "exported") as publisher:
        assert "has no weights yet" in export("exported")[1]
        assert not path.exists()
        publisher.publish(initial, version=4)
        assert "exported version 4 of exported" in export("exported", "--dtype", "bf16")[1]
        assert np.array_equal(paramserver.load_weights(path)["w"], initial["w"])
    with client.model("trained", initial, optimizer=paramserver.sgd(1.0), rank=0, initial=initial) as model:
        model.push_pull({"w": np.ones((4, 1), np.float32)}).result()
        report = json.loads(export("trained", "--dtype", "int8", "--prune", "0.5", "--json")[1])
    assert (report["version"], report["size"], report["tensors"][0]["largest_error"]) == (1, path.stat().st_size, 1)
    (tmp_path / "served.py").write_text(MODULE)
    with ReservedPorts(1) as ports:
        (port,) = ports.numbers
        command = [sys.executable, "-m", "paramserver", "serve", "small", "--weights", str(path)]
        command += ["--module", "served:product", "--listen", f"127.0.0.1:{port}"]
        await_ready(cluster.start_child("serve an export", command, {"PYTHONPATH": str(tmp_path)}))
        assert post_predict(port, "[[2, 1, 1, 1]]") == (200, {"version": 1, "epoch": 1, "predictions": [[127.0]]})


def test_export_leaves_integer_buffers_unchanged(
    cluster: Cluster, client: paramserver.Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Quantization and pruning change the weights but not a buffer of IDs. Publishing that buffer as bf16 warns."""
    initial = {"w": np.linspace(1, 2, 600, dtype=np.float32).reshape(2, -1)}
    initial["ids"] = np.arange(600, dtype=np.float32).reshape(1, -1)
    options = {"optimizer": paramserver.sgd(1.0), "initial": initial, "param_groups": [], "buffers": ["ids"]}
    client.model("buffered", initial, mode=paramserver.asp(), **options).close()
    path, servers = tmp_path / "buffered.safetensors", ["--servers", cluster.endpoints]
    for args in (["--dtype", "bf16"], ["--dtype", "int8"], ["--prune", "0.5"]):
        assert entry.run(["model", "export", "buffered", str(path), *args, *servers]) == 0
        loaded = paramserver.load_weights(path)
        assert [np.array_equal(loaded[name], initial[name]) for name in ("w", "ids")] == [False, True]
    assert np.count_nonzero(loaded["w"]) == 300
    assert entry.run(["model", "export", "buffered", str(path), "--version", "0", *servers]) == codes.USAGE
    assert "omit --version" in capsys.readouterr().err
    assert entry.run(["weights", "publish", str(path), "--name", "rounded", "--dtype", "bf16", *servers]) == 0
    assert "warning: --dtype bf16 rounds the integer values in ids," in capsys.readouterr().err


def test_an_export_keeps_all_names_of_a_tied_tensor(
    cluster: Cluster, client: paramserver.Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A tensor with an alias is exempted from quantization. The export has its exact values under both names."""
    values = np.linspace(1, 2, 600, dtype=np.float32).reshape(2, -1)
    tensors = [
        paramserver.TensorSpec("wte", values.shape, aliases=("head",)),
        paramserver.TensorSpec("w", values.shape),
    ]
    spec = paramserver.Spec(tensors, optimizer=paramserver.sgd(1.0), param_groups=[])
    client.model("tied", spec, initial={"wte": values, "w": values}).close()
    path, args = tmp_path / "tied.safetensors", ["--dtype", "int8", "--keep", "wte", "--servers", cluster.endpoints]
    assert entry.run(["model", "export", "tied", str(path), *args]) == 0
    assert "head is tied to wte" in capsys.readouterr().out
    assert {name for name, array in paramserver.load_weights(path).items() if (array == values).all()} == {
        "wte",
        "head",
    }

"""The example dlrm.py: the files that it reads, its agreement with TorchRec, its recovery and its predictions."""

import http.client
import json
import os
import re
import runpy
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest

from paramserver.lab.cluster import Cluster
from tests.adapters.devices import DEVICE
from tests.adapters.forked.python import python
from tests.adapters.loop_warnings import loop_warnings

EXAMPLE = str(Path(__file__).parents[3] / "examples/embedding_tables/dlrm.py")
SMALL = ("--rows", "500", "--batch-size", "128", "--steps", "20")
LINE = "\t".join(["1", "-2", "", *["7"] * 11, "ffffffff", "", *["0000000a"] * 24])
# Each rank trains one model without faults, and then a second model. There, rank 1 stops in step 10 to be killed.
TWO_RUNS = """
import os, pathlib, runpy, signal, sys
from paramserver.torch import DistributedOptimizer
marker, example, *flags = sys.argv[1:]
marker, real = pathlib.Path(marker), DistributedOptimizer.zero_grad
def zero_grad(self):
    if (name, self.model.rank, self.model.step) == ("killed", 1, 10) and not marker.exists():
        marker.write_text(str(os.getpid()))
        signal.pause()
    real(self)
DistributedOptimizer.zero_grad = zero_grad
for name in ["calm", "killed"][marker.exists():]:
    sys.argv = [example, *flags, "--name", name]
    runpy.run_path(example, run_name="__main__")
"""


@pytest.fixture(scope="module")
def example():
    return runpy.run_path(EXAMPLE)


def scores(output, system):
    return [float(group) for group in re.search(rf"{system}: loss ([\d.]+), AUC ([\d.]+)", output).groups()]


def test_hexadecimal_and_empty_fields_are_read(example):
    """Hexadecimal fields become keys, and an empty field gives no key. A missing field, a bad label or a bad digit
    raises with the line number.
    """
    samples = example["Samples"]([LINE + "\r\n"] * 10 + ["\n"], 1000)
    features = samples.sparse([0])
    assert [features[name].values().tolist() for name in ("C1", "C2", "C3")] == [[295], [], [10]]
    assert samples.dense[0, :3].expm1().tolist() == pytest.approx([0, 0, 7])
    for line, cause in (
        (LINE[2:], "no label"),
        (LINE + "\t", "40 tab"),
        ("x" + LINE, "label"),
        (LINE + "g", "base 16"),
    ):
        with pytest.raises(ValueError, match=f"line 2: .*{cause}"):
            example["Samples"]([LINE, line], 1000)


@pytest.mark.cuda(only=True)
def test_example_matches_torchrec_on_a_data_file(example, servers, tmp_path, monkeypatch, capsys, caplog):
    """After 60 steps, the loss and AUC are within 0.002 of TorchRec, and the AUC exceeds 0.55."""
    (file := tmp_path / "day_0").write_text("\n".join(example["generated_lines"](3000)))
    monkeypatch.setenv("PARAMSERVER_SERVERS", servers)
    monkeypatch.setattr(sys, "argv", [EXAMPLE, str(file), *SMALL, "--steps=60", "--compare", "--device", DEVICE])
    example["main"]()
    output = capsys.readouterr().out
    assert scores(output, "result") == pytest.approx(scores(output, "TorchRec"), abs=2e-3)
    assert scores(output, "result")[1] > 0.55
    assert not loop_warnings(caplog.text)


@pytest.mark.timeout(400)
@pytest.mark.long
def test_example_serves_during_training_and_survives_kills(tmp_path):
    """Predictions are served at step 10. A server and a worker are then killed, and the result is unchanged."""
    marker = tmp_path / "pid"
    with Cluster() as cluster:
        environment = {"PARAMSERVER_SERVERS": cluster.endpoints}
        launch = [sys.executable, "-m", "paramserver", "launch", "-n", "2", "--cold-restarts", "--", python()]
        job = cluster.start_child("job", [*launch, "-c", TWO_RUNS, str(marker), EXAMPLE, *SMALL], environment)
        cluster.wait_for(lambda: not job.running or (marker.exists() and marker.read_text()), "step 10", 200)
        assert job.running, job.output()
        command = [python(), EXAMPLE, *SMALL, "--name", "killed", "--serve", "0"]
        port = int(cluster.start_child("serving", command, environment).await_line("serving at", 200).split(":")[-1])

        def predict(text):
            with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=100)) as connection:
                connection.request("POST", "/", text)
                return json.load(connection.getresponse())

        during = predict(f"{LINE}\n{LINE[1:]}\n")
        assert (during["step"], during["clicks"][0]) == (10, pytest.approx(during["clicks"][1]))
        assert "40 tab-separated" in predict(LINE.rpartition("\t")[0])["error"]  # The last tab was stripped.
        cluster.kill(cluster.leader_of(1))
        os.kill(int(marker.read_text()), signal.SIGKILL)
        assert job.wait(200) == 0, job.output()
        baseline, killed = re.findall("result: .*", job.output())
        assert baseline == killed
        assert not loop_warnings(job.output())
        assert predict(LINE)["step"] == 20

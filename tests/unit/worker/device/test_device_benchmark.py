"""Tests the GPU benchmark without measuring speed."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from benchmarks.gpu import __main__ as command
from benchmarks.gpu import checks, report, training
from paramserver.worker.api.client.client import Client
from tests.unit.worker import fake
from tests.unit.worker.device.helpers import (
    device_of,
)
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of


@contextmanager
def fake_servers() -> Iterator[Client]:
    with client_of(FakeCluster()) as client:
        yield client


def float_keys(data: Any) -> Iterator[str]:
    """Yield the key of every float in a nested result."""
    if isinstance(data, dict):
        for key, value in data.items():
            if isinstance(value, float):
                yield key
            yield from float_keys(value)
    elif isinstance(data, list):
        for item in data:
            yield from float_keys(item)


@pytest.mark.cupy
@pytest.mark.long
def test_benchmark_runs_and_reports_no_timings(monkeypatch: pytest.MonkeyPatch) -> None:
    """All parts run and all nine correctness checks pass. The result contains no measurement and judges no target."""
    monkeypatch.setattr(training, "CODECS", ("bf16",))
    monkeypatch.setattr(fake, "LEARNING_RATE", np.float32(1e-4))
    with device_of("cupy") as device:
        options = command.parsed(["--stand-in", "--quick"])
        result = json.loads(json.dumps(command.run(device, options, fake_servers)))
    assert [row["check"] for row in result["checks"] if not row["equal"]] == []
    assert len(result["checks"]) == 9
    assert [row["tensors"] for row in result["gather"]] == [1, 100, 1000]
    assert [row["kernel"] for row in result["codecs"]["rows"]] == [
        f"{direction}_{codec}" for codec in ("bf16", "fp16") for direction in ("encode", "decode")
    ]
    assert result["measured"] is False
    assert set(float_keys({part: result[part] for part in command.PARTS})) == set()
    assert [target["met"] for target in result["targets"]] == [None] * 3


def test_targets_use_the_rated_memory_bandwidth_when_known() -> None:
    """Encoding speed is compared with the rated bandwidth, or with the measured copy speed if the rating is unknown."""
    rows = [{"kernel": "encode_bf16", "gb_per_s": 700.0}, {"kernel": "decode_bf16", "gb_per_s": 1.0}]
    result = {
        "device": {"memory_gb_per_s_by_its_clock": 1000.0},
        "codecs": {"copy_within_the_device_gb_per_s": 800.0, "rows": rows},
        "copies": {"share_out": 0.9, "share_in": 0.7},
    }
    assert [(figure["value"], figure["met"]) for figure in report.judged(result)] == [
        (0.7, True),
        (0.9, True),
        (0.7, False),
    ]
    result["device"]["memory_gb_per_s_by_its_clock"] = None
    assert report.judged(result)[0]["value"] == 0.875


@pytest.mark.cupy
def test_correctness_checks_detect_a_wrong_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reference encoder's last two bytes are changed. Exactly the five checks that use it fail."""
    with device_of("cupy") as device:
        original = checks.encode
        monkeypatch.setattr(checks, "encode", lambda *given: bytes(original(*given))[:-2] + b"\x01\x02")
        wrong = [row["check"] for row in checks.all_of(device) if not row["equal"]]
    assert wrong == [
        "encode BF16",
        "encode FP16",
        *(f"gradient and weights in {name}" for name in ("FP32", "BF16", "FP16")),
    ]


def test_benchmark_rejects_a_missing_gpu_or_unknown_part(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without CuPy, the command suggests the software device, exits with 2 and writes no file."""
    monkeypatch.setitem(sys.modules, "cupy", None)  # as if it was not installed
    out = tmp_path / "gpu.json"
    assert command.main(["--out", str(out)]) == 2
    assert "make softgpu" in capsys.readouterr().err
    assert not out.exists()
    with pytest.raises(SystemExit):
        command.parsed(["--parts", "nothing"])


@pytest.mark.cupy
@pytest.mark.softgpu
def test_benchmark_command_writes_a_result_file(tmp_path: Path) -> None:
    """The software device reports no times, even without `--stand-in`."""
    out = tmp_path / "gpu.json"
    assert command.main(["--quick", "--parts", "checks", "--out", str(out)]) == 0
    assert json.loads(out.read_text())["note"] == "nothing was measured"

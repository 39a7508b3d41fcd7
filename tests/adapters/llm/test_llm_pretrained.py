"""Tests that a pretrained language model can be published, mirrored and loaded with `from_pretrained`."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from huggingface_hub import snapshot_download
from transformers import AutoModelForCausalLM, AutoTokenizer

import paramserver
from paramserver.cli import entry
from paramserver.lab.cluster import Cluster, ServerOptions

MODEL, REVISION = "HuggingFaceTB/SmolLM2-135M-Instruct", "12fd25f77366fa6b3b4b768ec3050bf629380bac"


@pytest.fixture(scope="module")
def checkpoint() -> Path:
    try:
        return Path(snapshot_download(MODEL, revision=REVISION, allow_patterns=["*.json", "*.txt", "*.safetensors"]))
    except Exception as error:  # The exception type depends on the HTTP client and proxy.
        pytest.fail(
            f"{MODEL} could not be downloaded (270 MB): this test needs huggingface.co or HF_ENDPOINT: {error!r}"
        )


@pytest.mark.timeout(600)
def test_mirrored_language_model_produces_identical_logits(checkpoint: Path, tmp_path: Path) -> None:
    """Two versions of SmolLM2 are published and mirrored. Each loaded copy gives the source model's exact logits."""
    trained = AutoModelForCausalLM.from_pretrained(checkpoint, dtype=torch.bfloat16)
    logits: list[torch.Tensor] = []
    with (
        Cluster(1, options=ServerOptions()) as cluster,
        paramserver.connect(cluster.endpoints, timeout=60) as client,
        paramserver.Publisher(client, "policy") as publisher,
    ):
        for version in (1, 2):
            publisher.publish(trained.state_dict(), version=version)
            mirror = ["weights", "mirror", "policy", str(tmp_path / "mirror"), "--count", "1", "--timeout", "300"]
            assert entry.run([*mirror, "--beside", str(checkpoint), "--servers", cluster.endpoints]) == 0
            latest = tmp_path / "mirror/latest"
            prompt = AutoTokenizer.from_pretrained(latest)("The capital of France is", return_tensors="pt")
            loaded = AutoModelForCausalLM.from_pretrained(latest)
            with torch.no_grad():
                logits.append(loaded(**prompt).logits)
                assert torch.equal(logits[-1], trained(**prompt).logits)
                for tensor in trained.parameters():
                    tensor.mul_(1.01)
        assert not torch.equal(*logits), "the two versions must differ"

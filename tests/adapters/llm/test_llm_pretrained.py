"""A small language model that people use is published, mirrored to a folder, and read from there by `from_pretrained`:
the same words, also after its weights have changed."""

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
    except Exception as error:  # each client and proxy raises its own
        pytest.fail(
            f"{MODEL} could not be downloaded (270 MB): this test needs huggingface.co or HF_ENDPOINT: {error!r}"
        )


@pytest.mark.timeout(600)
def test_a_language_model_says_the_same_from_the_mirrored_folder(checkpoint: Path, tmp_path: Path) -> None:
    trained = AutoModelForCausalLM.from_pretrained(checkpoint, dtype=torch.bfloat16)
    said: list[torch.Tensor] = []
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
            asked = AutoTokenizer.from_pretrained(latest)("The capital of France is", return_tensors="pt")
            found = AutoModelForCausalLM.from_pretrained(latest)
            with torch.no_grad():
                said.append(found(**asked).logits)
                assert torch.equal(said[-1], trained(**asked).logits)
                for tensor in trained.parameters():
                    tensor.mul_(1.01)
        assert not torch.equal(*said), "the second version is another one"

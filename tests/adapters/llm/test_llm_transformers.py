"""Tests that `from_pretrained` loads the directory that `paramserver weights mirror --beside` writes."""

from __future__ import annotations

from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

import paramserver
from paramserver.cli import entry
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL

SHAPE = LlamaConfig(
    vocab_size=64,
    hidden_size=16,
    intermediate_size=32,
    num_hidden_layers=2,
    num_attention_heads=2,
    tie_word_embeddings=True,
)


def test_from_pretrained_loads_the_newest_mirrored_version(tmp_path: Path) -> None:
    """Two versions of a bf16 Llama with tied embeddings load bit-identically.

    The `--beside` directory also contains older weights, which must not be used.
    """
    model = LlamaForCausalLM(SHAPE).to(torch.bfloat16)
    model.save_pretrained(tmp_path / "begun")
    with Cluster(1, options=SMALL) as cluster, paramserver.connect(cluster.endpoints, timeout=30) as client:
        cluster.await_leaders(range(2))
        with paramserver.Publisher(client, "policy") as publisher:
            for version in (1, 2):
                with torch.no_grad():
                    model.model.norm.weight += version
                publisher.publish(model.state_dict(), version=version)
                mirror = ["weights", "mirror", "policy", str(tmp_path / "mirror"), "--count", "1"]
                assert entry.run([*mirror, "--beside", str(tmp_path / "begun"), "--servers", cluster.endpoints]) == 0
                loaded, loading_info = AutoModelForCausalLM.from_pretrained(
                    tmp_path / "mirror/latest", output_loading_info=True
                )
                assert not any(loading_info.values()), loading_info
                assert loaded.dtype == torch.bfloat16
                for name, tensor in model.state_dict().items():
                    assert torch.equal(loaded.state_dict()[name], tensor), name
                tokens = torch.tensor([[1, 2, 3]])
                assert torch.equal(loaded(tokens).logits, model(tokens).logits)

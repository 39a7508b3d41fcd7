"""The examples are grouped by topic, and the paths that releases documented still work."""

from pathlib import Path

import pytest

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
RELEASED = (
    "diloco_fsdp", "diloco_numpy", "diloco_torch", "embed_accumulate", "embed_asyncio", "embed_cupy", "embed_jax",
    "embed_launch", "embed_numpy", "embed_torch", "ensemble", "federated", "finetune_gpt2", "keras_cnn", "maddpg",
    "mapreduce_stats", "nanogpt_muon", "ray_train", "recommender", "rollouts", "sft_lora", "dlrm", "finetune_ddp",
)  # fmt: skip


@pytest.mark.parametrize("name", RELEASED)
def test_released_path_exists(name: str) -> None:
    """Each examples/NAME.py of an earlier release is a relative link, so that it works in any checkout."""
    link = EXAMPLES / f"{name}.py"
    assert link.is_file()
    assert not link.readlink().is_absolute()

"""The examples are grouped by topic, and the paths that releases documented still work."""

from pathlib import Path

import pytest

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
RELEASED = (
    "diloco_fsdp", "diloco_numpy", "diloco_torch", "embed_accumulate", "embed_asyncio", "embed_cupy", "embed_jax",
    "embed_launch", "embed_numpy", "embed_torch", "ensemble", "federated", "finetune_gpt2", "keras_cnn", "maddpg",
    "mapreduce_stats", "nanogpt_muon", "ray_train", "recommender", "rollouts", "sft_lora",
)  # fmt: skip


@pytest.mark.parametrize("name", RELEASED)
def test_released_path_exists(name: str) -> None:
    """Each examples/NAME.py of an earlier release still resolves to a file."""
    assert (EXAMPLES / f"{name}.py").is_file()


def test_every_example_has_a_relative_link() -> None:
    """Each examples/TOPIC/NAME.py has a link examples/NAME.py, which is relative so that it works in any checkout."""
    links = sorted((path.name, path.readlink()) for path in EXAMPLES.glob("*.py"))
    assert links == sorted((path.name, path.relative_to(EXAMPLES)) for path in EXAMPLES.glob("*/*.py"))

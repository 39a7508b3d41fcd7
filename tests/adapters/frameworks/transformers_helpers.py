"""A tiny GPT-2, synthetic data, a trainer factory and log comparisons for the Transformers tests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

import paramserver.transformers

ROOT = Path(__file__).parents[3]
VOCABULARY = 32


def tiny(dropout: float) -> Any:
    torch.manual_seed(0)
    sizes = {"vocab_size": VOCABULARY, "n_positions": 16, "n_embd": 16, "n_layer": 1, "n_head": 2}
    dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(bos_token_id=0, eos_token_id=0, **sizes, **dropouts))


def rows(count: int) -> list[dict[str, Any]]:
    """Sequences with different numbers of labels, so that a wrong token count changes the loss."""
    tokens = torch.randint(VOCABULARY, (count, 12), generator=torch.Generator().manual_seed(count))
    return [
        {"input_ids": row, "labels": row.masked_fill(torch.arange(12) > 1 + index % 10, -100)}
        for index, row in enumerate(tokens)
    ]


def make(output: Path, *, stock: bool = False, dropout: float = 0.0, given: Any = None, **options: Any) -> Any:
    """A trainer for two epochs. With two ranks an epoch has three steps, and the last of them has only one batch."""
    defaults = {
        "num_train_epochs": 2,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "learning_rate": 1e-2,
        "weight_decay": 0.1,
        "logging_steps": 2,
        "eval_strategy": "epoch",
        "save_steps": 3,
        "include_num_input_tokens_seen": "all",
        "use_cpu": True,
        "disable_tqdm": True,
    }
    module: Any = transformers if stock else paramserver.transformers
    args = module.TrainingArguments(str(output), **defaults | options)
    return module.Trainer(tiny(dropout), args, **{"train_dataset": rows(20), "eval_dataset": rows(8)} | (given or {}))


def history(trainer: Any) -> list[dict[str, float]]:
    """The log without its measurements of time."""
    return [
        {key: value for key, value in entry.items() if not key.endswith(("runtime", "per_second"))}
        for entry in trainer.state.log_history
    ]


def assert_close(found: list[dict[str, float]], expected: list[dict[str, float]]) -> None:
    assert any("grad_norm" in entry for entry in expected)
    for ours, theirs in zip(found, expected, strict=True):
        assert ours == pytest.approx(theirs, rel=1e-4, abs=1e-5)

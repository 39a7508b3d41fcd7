"""The settings that the benchmark passes to the training script, and their description in the results."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

WORKERS = 2
MODEL = "gpt"
LAYERS, HEADS, WIDTH, CONTEXT = 2, 4, 128, 64
BATCH, ACCUMULATION = 4, 2
RATE, BETAS, WEIGHT_DECAY, MAX_GRAD_NORM = 3e-4, (0.9, 0.95), 0.1, 1.0

SERVERS = "3 servers with default flags (fsync)"
LAUNCH = f"paramserver launch, DistributedOptimizer with max_grad_norm and track(), {SERVERS}"
DDP = "torchrun, DDP on gloo with no_sync() during accumulation, clip_grad_norm_"


@dataclass(frozen=True)
class Settings:
    """One training run. With `shuffle`, every epoch has a new order. `interval` is the number of steps between DDP's
    checkpoints, and 0 disables them."""

    system: Literal["paramserver", "ddp", "single"]
    steps: int
    dropout: float = 0.0
    shuffle: bool = False
    interval: int = 0

    def workload(self) -> str:
        return (
            f"GPT2LMHeadModel with {LAYERS} layers, width {WIDTH}, tied embeddings and dropout {self.dropout:g}; "
            f"pydoc_data as bytes in {'a shuffled' if self.shuffle else 'an unshuffled'} StatefulDataLoader; "
            f"{WORKERS} workers, each with {ACCUMULATION} batches of {BATCH} x {CONTEXT} tokens per step; "
            f"AdamW with betas {BETAS} and weight decay {WEIGHT_DECAY} on matrices only, OneCycleLR up to {RATE:g}, "
            f"clipping at {MAX_GRAD_NORM:g}"
        )

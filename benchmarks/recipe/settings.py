"""The settings that the benchmark passes to the training script, and their description in the results."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

WORKERS = 2
MODEL = "gpt"
LAYERS, HEADS, WIDTH, CONTEXT = 2, 4, 128, 64
BATCH, ACCUMULATION = 4, 2
RATE, BETAS, WEIGHT_DECAY, MAX_GRAD_NORM = 3e-4, (0.9, 0.95), 0.1, 1.0
PRETRAINED = "distilbert/distilgpt2"
HOSTS, MBIT = 4, 300
EMULATED_MB, EMULATED_COMPUTE_S = 9, 1.0
"""Sending the emulated model takes a quarter of its compute time. A model below 8 MiB would have too few blocks."""

SERVERS = "3 servers with default flags (fsync)"
LAUNCH = f"paramserver launch, DistributedOptimizer with max_grad_norm and track(), {SERVERS}"
DDP = "torchrun, DDP on gloo with no_sync() during accumulation, clip_grad_norm_"


@dataclass(frozen=True)
class Settings:
    """One training run. With `shuffle`, every epoch has a new order. `interval` is the number of steps between DDP's
    checkpoints, and 0 disables them. `network` is the small GPT-2, the emulated model, or a pretrained model.
    `optimizer` is AdamW or one of `optimizers.ON_WORKERS`. `average` adds an EMA of the weights. The system "run"
    is DDP with `Run` under our launcher."""

    system: Literal["paramserver", "ddp", "run", "single"]
    steps: int
    dropout: float = 0.0
    shuffle: bool = False
    interval: int = 0
    workers: int = WORKERS
    network: Literal["gpt", "emulated", "pretrained"] = "gpt"
    optimizer: str = "AdamW"
    average: bool = False

    def workload(self) -> str:
        if self.network == "emulated":
            return (
                f"{EMULATED_MB} MB of float32 in 24 layers that sleep for {EMULATED_COMPUTE_S:g} s per step instead of "
                f"computing; {self.workers} workers; AdamW, OneCycleLR, clipping at {MAX_GRAD_NORM:g}"
            )
        model = f"GPT2LMHeadModel with {LAYERS} layers, width {WIDTH}, tied embeddings and dropout {self.dropout:g}"
        if self.network == "pretrained":
            model = f"the last block of the pretrained {PRETRAINED}, with its dropout"
        return (
            f"{model}; pydoc_data as {'tokens' if self.network == 'pretrained' else 'bytes'} in "
            f"{'a shuffled' if self.shuffle else 'an unshuffled'} StatefulDataLoader; "
            f"{self.workers} workers, each with {ACCUMULATION} batches of {BATCH} x {CONTEXT} tokens per step; "
            f"{f'AdamW with betas {BETAS} and' if self.optimizer == 'AdamW' else 'each optimizer with'} "
            f"weight decay {WEIGHT_DECAY} on matrices only, OneCycleLR up to {RATE:g}, "
            f"clipping at {MAX_GRAD_NORM:g}"
        )

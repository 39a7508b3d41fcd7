"""The network, optimizer and data that all systems train with."""

from __future__ import annotations

from collections.abc import Iterator
from pydoc_data.topics import topics

import torch
from torch.utils.data import DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import GPT2Config, GPT2LMHeadModel

from benchmarks.recipe import settings as s

SEQUENCES = 1024
"""An epoch has 64 steps, so that a run of 200 steps crosses several epochs."""
STEPS_PER_EPOCH = SEQUENCES // (s.WORKERS * s.BATCH * s.ACCUMULATION)


def network(dropout: float) -> GPT2LMHeadModel:
    torch.manual_seed(0)
    size = {"n_layer": s.LAYERS, "n_head": s.HEADS, "n_embd": s.WIDTH, "n_positions": s.CONTEXT, "vocab_size": 256}
    dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    net = GPT2LMHeadModel(GPT2Config(**size, **dropouts, bos_token_id=0, eos_token_id=0, use_cache=False))
    assert net.lm_head.weight is net.transformer.wte.weight
    return net.train()


def adamw(net: torch.nn.Module) -> torch.optim.AdamW:
    decay = [parameter for parameter in net.parameters() if parameter.dim() >= 2]
    no_decay = [parameter for parameter in net.parameters() if parameter.dim() < 2]
    groups = [{"params": decay, "weight_decay": s.WEIGHT_DECAY}, {"params": no_decay, "weight_decay": 0.0}]
    return torch.optim.AdamW(groups, lr=s.RATE, betas=s.BETAS)


def schedule(optimizer: torch.optim.Optimizer, steps: int) -> torch.optim.lr_scheduler.OneCycleLR:
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, s.RATE, total_steps=steps)


def loader(rank: int, shuffle: bool) -> StatefulDataLoader:
    text = "".join(topics[name] for name in sorted(topics)).encode()
    data = torch.tensor(list(text[: SEQUENCES * s.CONTEXT])).view(SEQUENCES, s.CONTEXT)
    sampler = DistributedSampler(data, s.WORKERS, rank, shuffle=shuffle)
    return StatefulDataLoader(data, batch_size=s.BATCH, sampler=sampler)


def batches(source: StatefulDataLoader, epoch: int) -> Iterator[torch.Tensor]:
    """Yield batches without end, starting in `epoch` at the position that the loader was restored to."""
    while True:
        source.sampler.set_epoch(epoch)
        yield from source
        epoch += 1


def first_epoch(step: int) -> int:
    """The epoch that a loader is in before `step`. At an epoch boundary it has not left the previous epoch yet."""
    return max(step - 1, 0) // STEPS_PER_EPOCH

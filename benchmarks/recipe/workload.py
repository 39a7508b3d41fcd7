"""The network, optimizer and data that all systems train with."""

from __future__ import annotations

from collections.abc import Iterator
from pydoc_data.topics import topics

import torch
from torch.utils.data import DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from benchmarks.recipe import settings as s

SEQUENCES = 1024
"""With two workers an epoch has 64 steps, so that a run of 200 steps crosses several epochs."""


def network(settings: s.Settings) -> torch.nn.Module:
    """Build the network. Transformers is imported only if needed, because that import dominates a cold restart."""
    if settings.network == "emulated":
        from benchmarks.network.emulated import emulated_net

        return emulated_net(s.EMULATED_MB << 20, s.EMULATED_COMPUTE_S / s.ACCUMULATION)
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    size = {"n_layer": s.LAYERS, "n_head": s.HEADS, "n_embd": s.WIDTH, "n_positions": s.CONTEXT, "vocab_size": 256}
    dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), settings.dropout)
    net = GPT2LMHeadModel(GPT2Config(**size, **dropouts, bos_token_id=0, eos_token_id=0, use_cache=False))
    assert net.lm_head.weight is net.transformer.wte.weight
    return net.train()


def loss(net: torch.nn.Module, batch: torch.Tensor, settings: s.Settings) -> torch.Tensor:
    return net(torch.zeros(1)).sum() if settings.network == "emulated" else net(batch, labels=batch).loss


def optimizer(net: torch.nn.Module) -> torch.optim.Optimizer:
    trained = [parameter for parameter in net.parameters() if parameter.requires_grad]
    decay, no_decay = (
        [parameter for parameter in trained if (parameter.dim() >= 2) == matrices] for matrices in (True, False)
    )
    groups = [{"params": decay, "weight_decay": s.WEIGHT_DECAY}, {"params": no_decay, "weight_decay": 0.0}]
    return torch.optim.AdamW([group for group in groups if group["params"]], lr=s.RATE, betas=s.BETAS)


def schedule(optimizer: torch.optim.Optimizer, settings: s.Settings) -> torch.optim.lr_scheduler.OneCycleLR:
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, s.RATE, total_steps=settings.steps)


def loader(rank: int, settings: s.Settings) -> StatefulDataLoader:
    text = "".join(topics[name] for name in sorted(topics))
    data = torch.tensor(list(text.encode()[: SEQUENCES * s.CONTEXT])).view(SEQUENCES, s.CONTEXT)
    sampler = DistributedSampler(data, settings.workers, rank, shuffle=settings.shuffle)
    return StatefulDataLoader(data, batch_size=s.BATCH, sampler=sampler)


def batches(source: StatefulDataLoader, step: int) -> Iterator[torch.Tensor]:
    """Yield batches forever, starting with those of `step`. The loader must already be restored to that position."""
    epoch = first_epoch(source, step)
    while True:
        source.sampler.set_epoch(epoch)
        yield from source
        epoch += 1


def first_epoch(source: StatefulDataLoader, step: int) -> int:
    """The epoch that a loader is in before `step`. At an epoch boundary it has not left the previous epoch yet."""
    return max(step - 1, 0) // (len(source) // s.ACCUMULATION)

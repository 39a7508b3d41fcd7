"""Train a small GPT with Muon and an exponential moving average (EMA) of its weights, on two workers.

    pip install 'paramserver[torch]'
    paramserver launch -n 2 --local-servers run1 -- python examples/pytorch_training/nanogpt_muon.py

The servers do not implement Muon, so the workers run it. You can kill a worker, a server or the whole job and repeat
the command: the final weights and their average are bit-identical to an uninterrupted run.

Muon needs PyTorch 2.9 or later.
"""

from __future__ import annotations

import argparse
import hashlib
from pydoc_data.topics import topics

import torch
from torch import nn
from torch.nn import functional
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from paramserver.torch import DistributedOptimizer

WIDTH = 128  # embedding size
HEADS = 4  # attention heads
LAYERS = 2  # transformer blocks
CONTEXT = 64  # tokens per sequence
BATCH = 8  # sequences per rank in each step


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norms = nn.ModuleList(nn.LayerNorm(WIDTH) for _ in range(2))
        self.attention, self.projection = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH), nn.Dropout(0.1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        query, key, value = self.attention(self.norms[0](x)).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        heads = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.projection(heads.transpose(1, 2).flatten(2))
        return x + self.mlp(self.norms[1](x))


class GPT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """Return the loss of predicting each byte from those before it."""
        logits = self.head(self.blocks(self.tokens(text[:, :-1]) + self.positions.weight))
        return functional.cross_entropy(logits.transpose(1, 2), text[:, 1:])


def main() -> None:
    parser = argparse.ArgumentParser(description="Train a small GPT on Python's language reference.")
    parser.add_argument("--steps", type=int, default=100, help="optimizer steps")
    parser.add_argument("--name", default="nanogpt", help="the run's name on the servers")
    options = parser.parse_args()
    torch.set_num_threads(1)  # all workers must compute the same update
    text = torch.tensor(list("".join(topics[name] for name in sorted(topics)).encode()))
    sequences = text.unfold(0, CONTEXT + 1, CONTEXT)
    held_out, data = sequences[:32], sequences[32:]

    torch.manual_seed(0)
    net = GPT()
    # Muon trains the matrices of the transformer blocks, and AdamW trains all other parameters.
    matrices = [param for param in net.blocks.parameters() if param.dim() == 2]
    others = [param for param in net.parameters() if all(param is not matrix for matrix in matrices)]
    both = [torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(others, lr=3e-3)]
    with DistributedOptimizer(both, net, name=options.name) as optimizer:
        torch.manual_seed(1 + (optimizer.model.rank or 0))
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)
        average = AveragedModel(net, multi_avg_fn=get_ema_multi_avg_fn(0.9))
        # Tracked objects are stored on the servers, and restored when a worker restarts.
        optimizer.track(scheduler=scheduler, average=average)
        for step in optimizer.model.steps(options.steps):
            optimizer.zero_grad()
            loss = net(data[torch.randint(len(data), (BATCH,))])
            loss.backward()
            nn.utils.clip_grad_norm_(net.parameters(), 1.0)  # .grad holds the mean of all workers
            optimizer.step()
            scheduler.step()
            average.update_parameters(net)
            if step % 10 == 0:
                print(f"step {step}: loss {loss.item():.3f}", flush=True)
    values = b"".join(param.detach().numpy().tobytes() for param in (*net.parameters(), *average.parameters()))
    digest = hashlib.sha256(values).hexdigest()[:16]
    print(f"held-out loss of the average {average.eval()(held_out).item():.3f}, digest {digest}")


if __name__ == "__main__":
    main()

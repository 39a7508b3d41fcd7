"""A small DeepFM (Guo et al., 2017) that learns from the stream of `clicks.py`, and counts every event exactly once.

    python clicks.py produce stream --events 100000
    paramserver launch -n 2 -- python deepfm.py stream

Each worker prints its progressive loss, which it measures on each batch before it trains on that batch. You can kill
workers, or start the job again with another number of them. The commands need servers in PARAMSERVER_SERVERS.
"""

import argparse
import json
import os

import torch
from torch import nn

import paramserver
import paramserver.torch

FIELDS = ("site", "ad", "hour")
WIDTH = 8
REPORT_EVENTS = 10_000
SKIPS_MAX = 3
"""A worker skips this many malformed batches, and one more per hundred batches. More suggest another format."""


class DeepFM(nn.Module):
    """A linear model, a factorization machine and an MLP. The last two share their embeddings."""

    def __init__(self):
        super().__init__()
        self.linear = paramserver.torch.Embedding(None, 1, max_rows=100_000, init_scale=0)
        self.factors = paramserver.torch.Embedding(None, WIDTH, max_rows=100_000, init_scale=0.01)
        self.deep = nn.Sequential(nn.Linear(len(FIELDS) * WIDTH, 32), nn.ReLU(), nn.Linear(32, 1))

    def forward(self, keys):
        factors = self.factors(keys)
        pairs = (factors.sum(1).square() - factors.square().sum(1)).sum(1) / 2
        return self.linear(keys).sum((1, 2)) + pairs + self.deep(factors.flatten(1))[:, 0]


def tensors_of(batch):
    """Return the keys of each event's features, and the labels."""
    events = [json.loads(line) for line in batch]
    keys = paramserver.hash_keys([[f"{field}={event[field]}" for field in FIELDS] for event in events])
    return torch.from_numpy(keys), torch.tensor([float(event["clicked"]) for event in events])


def train(source, follow):
    net, total, count, skipped = DeepFM(), 0.0, 0, 0
    adagrad = torch.optim.Adagrad(net.parameters(), lr=0.05)
    resize = paramserver.Change(ranks=int(os.environ.get("WORLD_SIZE", 1)))
    with paramserver.torch.DistributedOptimizer(
        adagrad, net, name="deepfm", mode=paramserver.asp(), change=resize
    ) as optimizer:
        for number, batch in enumerate(optimizer.model.stream(source, follow=follow)):
            try:
                keys, clicked = tensors_of(batch)
                optimizer.zero_grad()
                loss = nn.functional.binary_cross_entropy_with_logits(net(keys), clicked)
                loss.backward()
                optimizer.step()
            except (ValueError, KeyError, TypeError, paramserver.errors.NonFinite) as error:
                if (skipped := skipped + 1) > SKIPS_MAX + number // 100:
                    raise
                batch.skip(error)
                continue
            total, count = total + loss.item() * len(batch), count + len(batch)
            if count >= REPORT_EVENTS:
                print(f"step {optimizer.model.step}: loss {total / count:.4f}")
                total, count = 0.0, 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stream", help="the directory of the partitions, or with --brokers the topic")
    parser.add_argument("--brokers", help="read from these Kafka brokers")
    parser.add_argument("--follow", action="store_true", help="wait for more events instead of exiting")
    given = parser.parse_args()
    if given.brokers:
        train(paramserver.KafkaSource(given.brokers, given.stream), given.follow)
    else:
        train(paramserver.FileSource(given.stream, "*.jsonl"), given.follow)

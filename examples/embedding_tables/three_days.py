"""A recommender lives through three days. Run each day with the same servers, as often as you like:

    paramserver launch -n 3 --local-servers state -- python three_days.py 1  # train
    paramserver launch -n 3 --local-servers state -- python three_days.py 2  # add the feature "city", delete a user
    paramserver launch -n 3 --local-servers state -- python three_days.py 3  # rename a table, export to plain TorchRec

This example requires TorchRec.
"""

import argparse
import hashlib

import torch
import torchrec

import paramserver
import paramserver.torch

SIZES = {"user": 1000, "item": 500, "city": 20}
STEPS_PER_DAY = 30
DELETED_USER = 7
# Every change stays in the script. The model records the changes that it has had, and never repeats one.
CHANGES = [
    paramserver.Change(fresh=["mix"]),  # Day 2: the new feature widens this layer.
    paramserver.Change(rename={"item": "product"}),  # Day 3.
]
TABLES = {
    1: {"user": "user", "item": "item"},
    2: {"user": "user", "item": "item", "city": "city"},
    3: {"user": "user", "item": "product", "city": "city"},
}
"""The name of each feature's table, by day."""


class Clicks(torch.nn.Module):
    def __init__(self, features: dict[str, str]) -> None:
        super().__init__()
        torch.manual_seed(0)
        tables = [
            torchrec.EmbeddingBagConfig(SIZES[one], 8, name, feature_names=[one]) for one, name in features.items()
        ]
        self.sparse = torchrec.EmbeddingBagCollection(tables, device=torch.device("meta"))
        self.mix = torch.nn.Linear(8 * len(features), 16)
        self.head = torch.nn.Linear(16, 1)

    def forward(self, features: torchrec.KeyedJaggedTensor) -> torch.Tensor:
        return self.head(self.mix(self.sparse(features).values()).relu()).squeeze(1)


def batch(step: int, rank: int) -> tuple[torchrec.KeyedJaggedTensor, torch.Tensor]:
    """Return generated features and clicks, which depend only on the step and the rank."""
    random = torch.Generator().manual_seed(1000 * step + rank)
    keys = torch.stack([torch.randint(size, (256,), generator=random) for size in SIZES.values()])
    if step >= STEPS_PER_DAY:
        keys[0, keys[0] == DELETED_USER] += 1
    features = torchrec.KeyedJaggedTensor(
        list(SIZES), keys.flatten(), lengths=torch.ones(keys.numel(), dtype=torch.int32)
    )
    return features, ((keys % 2).sum(0) >= 2).float()


def live(day: int, name: str, export: str) -> None:
    net = paramserver.torch.convert_collections(Clicks(TABLES[day]))
    adagrad = torch.optim.Adagrad(net.parameters(), lr=0.1)
    with paramserver.torch.DistributedOptimizer(adagrad, net, name=name, change=CHANGES[: day - 1]) as optimizer:
        rank = optimizer.model.rank or 0
        if day == 2 and rank == 0:
            optimizer.model.tables["user"].delete([DELETED_USER])
        for step in optimizer.model.steps(day * STEPS_PER_DAY):
            features, clicks = batch(step, rank)
            optimizer.zero_grad()
            torch.nn.functional.binary_cross_entropy_with_logits(net(features), clicks).backward()
            optimizer.step()
        if rank != 0:
            return
        features, clicks = batch(10**6, 0)
        logits = net(features).detach()
        accuracy, digest = ((logits > 0) == clicks).float().mean(), hashlib.sha256(logits.numpy()).hexdigest()[:16]
        print(f"day {day}: accuracy {accuracy:.2f}, digest of the predictions {digest}")
        if day == 3:
            optimizer.model.save(export, weights_only=True)
            plain = paramserver.torch.to_plain(net, export)
            print(f"plain TorchRec predicts the same: {torch.equal(plain(features), logits)}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("day", type=int, choices=(1, 2, 3), nargs="?", default=1, help="(default: 1)")
    parser.add_argument("--name", default="three-days", help="the model's name (default: three-days)")
    parser.add_argument(
        "--export", default="clicks.safetensors", help="the file of day 3 (default: clicks.safetensors)"
    )
    live(**vars(parser.parse_args()))

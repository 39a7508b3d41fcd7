"""The loaders, samplers and data sets of generated jobs."""

from __future__ import annotations

import random

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, Sampler
from torchdata.stateful_dataloader import StatefulDataLoader

SAMPLES = 12
ROWS = torch.randn(SAMPLES, 3, generator=torch.Generator().manual_seed(0))


def augmented(row, augments):
    return row + torch.rand(3) * random.random() * np.random.rand() if augments else row


class Rows(Dataset):
    def __init__(self, augments):
        self.augments, self.order = augments, list(range(SAMPLES))

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return augmented(ROWS[self.order[index]], self.augments)


class Stream(IterableDataset):
    def __init__(self, augments):
        self.augments = augments

    def __iter__(self):
        return (augmented(ROWS[index], self.augments) for index in torch.randperm(SAMPLES).tolist())


class StreamWithOffset(Stream):
    """A loaded position applies to the next pass only."""

    position = start = 0

    def __iter__(self):
        self.position, self.start = self.start, 0
        while self.position < SAMPLES:
            self.position += 1
            yield augmented(ROWS[self.position - 1], self.augments)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = self.start = state["position"]


class NumPySampler(Sampler):
    def __init__(self):
        self.rng = np.random.default_rng(0)

    def __len__(self):
        return SAMPLES

    def __iter__(self):
        return iter(self.rng.permutation(SAMPLES).tolist())


class CountingSampler(Sampler):
    """It counts its own passes, and shuffles its list in place."""

    def __init__(self):
        self.passes, self.indices = 0, list(range(SAMPLES))

    def __len__(self):
        return SAMPLES

    def __iter__(self):
        self.passes += 1
        random.Random(self.passes).shuffle(self.indices)
        yield from self.indices


class Prefetcher:
    """Like timm's `PrefetchLoader`, it reads one batch ahead and erases at random."""

    def __init__(self, loader):
        self.loader, self.sampler, self.dataset = loader, loader.sampler, loader.dataset

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        current = None
        for following in self.loader:
            following = following * (torch.rand(3) > random.random() / 2)
            if current is not None:
                yield current
            current = following
        yield current


class HomeMade:
    def __init__(self, batch):
        self.batch, self.rng = batch, random.Random(0)

    def __iter__(self):
        order = self.rng.sample(range(SAMPLES), SAMPLES)
        return (ROWS[order[at : at + self.batch]] for at in range(0, SAMPLES, self.batch))


def hugging_face(shuffles):
    import datasets

    stream = datasets.Dataset.from_dict({"row": ROWS.tolist()}).to_iterable_dataset(2)
    return stream.shuffle(seed=0, buffer_size=4) if shuffles else stream


def stacked(examples):
    return torch.tensor([one["row"] for one in examples])


def order(kind, rows):
    return {
        "sequential": dict,
        "shuffle": lambda: {"shuffle": True},
        "generator": lambda: {"shuffle": True, "generator": torch.Generator().manual_seed(1)},
        "numpy": lambda: {"sampler": NumPySampler()},
        "counting": lambda: {"sampler": CountingSampler()},
        "distributed": lambda: {"sampler": DistributedSampler(rows, 1, 0)},
    }[kind]()


SAMPLERS = ["sequential", "shuffle", "generator", "numpy", "counting", "distributed"]
STREAMS = ["stream", "stream with state", "Hugging Face", "shuffled Hugging Face"]


def new_loader(case, batch):
    """Return the loader of a case. The streams take the place of its sampler."""
    if case.loader == "home-made":
        return HomeMade(batch)
    if "Hugging Face" in case.sampler:
        data, settings = hugging_face("shuffled" in case.sampler), {"collate_fn": stacked}
    elif case.sampler in STREAMS:
        data, settings = (Stream if case.sampler == "stream" else StreamWithOffset)(case.augments), {}
    else:
        settings = order(case.sampler, data := Rows(case.augments))
    settings |= {"num_workers": 1, "persistent_workers": case.workers == "persistent"} if case.workers else {}
    loader = (StatefulDataLoader if case.loader == "torchdata" else DataLoader)(data, batch, **settings)
    if "Accelerate" in case.loader:
        import accelerate

        accelerate.PartialState(cpu=True)
        return accelerate.data_loader.prepare_data_loader(loader, use_stateful_dataloader="stateful" in case.loader)
    return Prefetcher(loader) if case.loader == "prefetcher" else loader


def set_epoch(loader, epoch):
    for source in (getattr(loader, "sampler", None), getattr(loader, "dataset", None)):
        if hasattr(source, "set_epoch"):
            source.set_epoch(epoch)

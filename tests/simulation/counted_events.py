"""A source in memory, and a model that counts each of its events in every block and in one row of a table."""

import numpy as np

import paramserver
from paramserver import errors

BLOCKS, COLUMNS = 3, 1024
"""Event `n` adds 1 to column `n` of each block. Each block is in another data group."""


class MemorySource:
    """Partitions of consecutive integers. `None` takes an offset but is no event, like a transaction marker."""

    def __init__(self, *sizes, name="events"):
        self.name, self.logs, self.firsts, self.count, self.reachable = name, {}, {}, 0, True
        for partition, size in enumerate(sizes):
            self.append(partition, size)

    def append(self, partition, count):
        self.logs.setdefault(partition, []).extend(range(self.count, self.count + count))
        self.count += count

    def partitions(self):
        if not self.reachable:
            raise errors.Unavailable("the source is down")
        return {one: range(self.firsts.get(one, 0), len(log)) for one, log in self.logs.items()}

    def read(self, starts, count, stops):
        found = {}
        for partition, start in starts.items() if self.reachable else ():
            if start < self.firsts.get(partition, 0):
                raise errors.Gone("expired")
            entries = self.logs[partition][start : stops.get(partition)][:count]
            found[partition] = [one for one in entries if one is not None], start + len(entries)
            count -= len(found[partition][0])
        return found

    def close(self):
        pass


def counter(client, rank=0, ranks=1, mode=None, name="counts", **options):
    options = {"change": paramserver.Change(ranks=ranks), "reduction": paramserver.Reduction.SUM} | options
    return client.model(
        name,
        initial={"w": np.zeros((BLOCKS, COLUMNS), np.float32)},
        optimizer=paramserver.sgd(1.0),
        tables={"seen": paramserver.table(1, paramserver.sgd(1.0), max_rows=10 * COLUMNS, init_scale=0)},
        block_bytes=4 * COLUMNS,
        mode=mode or paramserver.asp(),
        rank=rank,
        ranks=ranks,
        **options,
    )


def push(model, batch, value=1.0, **options):
    dense, keys = np.zeros((BLOCKS, COLUMNS), np.float32), np.array(batch, np.int64)
    dense[:, keys] = -value
    return model.push({"w": dense}, rows={"seen": (keys, np.full((len(keys), 1), -value, np.float32))}, **options)


def train(model, source, **options):
    """Push every batch without waiting, and return the batches."""
    batches = []
    for batch in model.stream(source, **{"batch_size": 8, "follow": False} | options):
        push(model, batch)
        batches.append(batch)
    return batches


def miscounted(client, source, name="counts"):
    """Return the events that some block or the table has not counted exactly once."""
    with client.model(name) as model:
        dense = model.pull(consistency=paramserver.LINEARIZABLE)["w"]
        rows = model.tables["seen"].lookup(np.arange(COLUMNS), consistency=paramserver.LINEARIZABLE).T
    expected = np.arange(COLUMNS) < source.count
    return np.flatnonzero((np.vstack([dense, rows]) != expected).any(axis=0)).tolist()

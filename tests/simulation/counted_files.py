"""Files of numbered lines, and workers that count them in the model of `counted_events.py`."""

import numpy as np

import paramserver
from tests.simulation.counted_events import COLUMNS, counter, push


def lines(first, end):
    return b"".join(b"%05d\n" % number for number in range(first, end))


def append(path, data):
    with path.open("ab") as file:
        file.write(data)


def read(client, directory, pattern="*", *, rank=0, ranks=1, model=None, **options):
    """Read the files to their end as a new worker, and return the batches."""
    batches, source = [], paramserver.FileSource(directory, pattern, name="clicks")
    with counter(client, rank, ranks, **model or {}) as opened:
        for batch in opened.stream(source, **{"follow": False} | options):
            push(opened, [int(line) % COLUMNS for line in batch if line.isdigit()])
            batches.append(batch)
    return batches


def events(batches):
    return [line for batch in batches for line in batch]


def counts(client, end):
    """Return how often each of the first events has counted. All blocks and the table must agree."""
    with client.model("counts") as model:
        dense = model.pull(consistency=paramserver.LINEARIZABLE)["w"]
        rows = model.tables["seen"].lookup(np.arange(COLUMNS), consistency=paramserver.LINEARIZABLE).T
    assert (dense == rows).all()
    return rows[0, :end].astype(int).tolist()

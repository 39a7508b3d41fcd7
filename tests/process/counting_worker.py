"""Workers that count events in dense weights and in two tables. Each rank has its own column.

As a script, this is rank 0 of an earlier release. Usage: counting_worker.py SERVERS DIRECTORY_OF_THE_RELEASE
"""

import sys

import numpy as np

import paramserver

RANKS = 4
KEYS = np.arange(24)
MODES = {"asynchronous": paramserver.asp(), "synchronous": paramserver.bsp()}


def opened(client, name, rank):
    tables = dict.fromkeys("ab", paramserver.table(RANKS, paramserver.sgd(1.0), max_rows=1000, init_scale=0, buckets=4))
    initial = {"w": np.zeros(RANKS, np.float32), "ending": np.zeros(1, np.float32)}
    options = {"optimizer": paramserver.sgd(1.0), "initial": initial, "tables": tables, "mode": MODES[name]}
    return client.model(name, ranks=RANKS, rank=rank, **options)


def position_after(steps):
    return sum(1 + step % 3 for step in range(steps))


def counts(model):
    """Return the dense weights and all rows, with one column per rank."""
    return np.vstack([model.pull()["w"], *model.tables.lookup(dict.fromkeys("ab", KEYS)).values()])


def push_a_batch(model, ending):
    """Count the next events, check the rank's column, and return whether any rank has asked to end."""
    end = position_after(model.step + 1)
    scale = RANKS if model.name == "synchronous" else 1  # A synchronous step applies the mean over all ranks.
    gradient = ((model.position or 0) - end) * scale * np.eye(RANKS, dtype=np.float32)[model.rank]
    rows = dict.fromkeys("ab", (KEYS, np.tile(gradient, (len(KEYS), 1))))
    weights = model.push_pull({"w": gradient, "ending": np.float32([ending])}, rows=rows, position=end).result()
    assert (counts(model)[:, model.rank] == end).all()
    return bool(weights["ending"][0])


def count(client, rank, is_ending):
    """Push to both models, and yield the number of steps. The synchronous model ends all ranks at the same step."""
    with opened(client, "asynchronous", rank) as first, opened(client, "synchronous", rank) as second:
        ended = False
        while not ended:
            push_a_batch(first, False)
            ended = push_a_batch(second, is_ending())
            yield second.step


if __name__ == "__main__":
    assert paramserver.__file__.startswith(sys.argv[2]), "this is not the released client"
    with paramserver.connect(sys.argv[1], timeout=200) as connected:
        print("steps", max(count(connected, 0, lambda: False)))

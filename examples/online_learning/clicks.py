"""A click model that learns from a partitioned stream with FTRL, and counts every event exactly once.

The stream is a directory of append-only files, one per partition, with one JSON event per line. `model.stream` stores
the offsets with each push, so a restarted worker neither repeats nor skips an event.

    python clicks.py produce stream --events 100000
    paramserver launch -n 2 -- python clicks.py train stream
    paramserver serve clicks --module clicks:predict
    python clicks.py check stream

The commands need servers in PARAMSERVER_SERVERS. docs/tutorial-online.md explains each of them.
"""

import argparse
import json
import sys
from collections import Counter
from pathlib import Path

import numpy as np

import paramserver

PARTITIONS = 4
FIELDS = ("site", "ad", "hour")
SKIPS_MAX = 3
"""A worker skips this many malformed batches, and one more per hundred batches. More suggest another format."""


def keys_of(events):
    """Return one row of keys per event: the bias, and then each field's value."""
    features = [["bias", *(f"{field}={event[field]}" for field in FIELDS)] for event in events]
    return paramserver.hash_keys(features).reshape(len(events), 1 + len(FIELDS))


def probabilities(table, keys):
    return 1 / (1 + np.exp(-table.lookup(keys)[..., 0].sum(axis=1).clip(-30, 30)))


def predict(weights, events):
    """Return the click probability of each event. `paramserver serve` calls this."""
    return probabilities(weights.tables["weights"], keys_of(events))


def train(arguments):
    rank, ranks = paramserver.rank(), paramserver.ranks()
    tables = {
        "weights": paramserver.table(1, paramserver.ftrl(0.1, l1=arguments.l1), max_rows=100_000, init_scale=0),
        "seen": paramserver.table(1, paramserver.sgd(1.0), max_rows=100_000, init_scale=0),
    }
    changes = [paramserver.Change(name=f"l1={arguments.l1}"), paramserver.Change(ranks=ranks)]
    with paramserver.connect() as client:
        model = client.model("clicks", tables=tables, mode=paramserver.asp(), rank=rank, ranks=ranks, change=changes)
        source, skipped = paramserver.FileSource(arguments.stream, "*.jsonl"), 0
        for number, batch in enumerate(model.stream(source, follow=arguments.follow)):
            try:
                events = [json.loads(line) for line in batch]
                keys, clicked = keys_of(events), np.array([event["clicked"] for event in events], np.float32)
                errors = probabilities(model.tables["weights"], keys) - clicked
                gradients = np.broadcast_to(errors[:, None, None], (*keys.shape, 1))
                model.push(rows={"weights": (keys, gradients), "seen": (keys[:, 1], np.full((len(keys), 1), -1.0))})
            except (ValueError, KeyError, TypeError, paramserver.errors.NonFinite) as error:
                if (skipped := skipped + 1) > SKIPS_MAX + number // 100:
                    raise
                batch.skip(error)
        print(f"reached the end of the stream at step {model.step}")


def produce(arguments):
    """Append random events. Some sites and ads get more clicks than others."""
    arguments.stream.mkdir(exist_ok=True)
    random = np.random.default_rng()
    for partition, count in enumerate(np.bincount(np.arange(arguments.events) % PARTITIONS, minlength=PARTITIONS)):
        sites, ads, hours = (random.integers(most, size=count) for most in (1000, 50, 24))
        clicks = random.random(count) < 1 / (1 + np.exp(2 - 1.0 * (sites % 2) - 2.0 * (ads < 10)))
        with open(arguments.stream / f"{partition}.jsonl", "a") as file:
            for site, ad, hour, clicked in zip(sites, ads, hours, clicks, strict=True):
                event = {"site": int(site), "ad": int(ad), "hour": int(hour), "clicked": int(clicked)}
                file.write(json.dumps(event) + "\n")


def check(arguments):
    """Compare each site's number of events in the stream with its row in the table `seen`."""
    lines = (line for path in arguments.stream.glob("*.jsonl") for line in path.read_text().splitlines())
    expected = Counter(f"site={json.loads(line)['site']}" for line in lines if line.strip())
    with paramserver.connect() as client:
        model = client.model("clicks")
        seen, totals = model.tables["seen"].lookup(paramserver.hash_keys(list(expected)))[:, 0], model.totals()
        zeros = sum(int((rows == 0).sum()) for _, rows in model.tables["weights"].scan())
    wrong = int((seen != list(expected.values())).sum())
    print(f"{expected.total()} events in the stream, {seen.sum(dtype=float):.0f} counted, {wrong} sites differ")
    print(f"{totals.pushes} pushes, {totals.rows['weights']} weights, {zeros} of them zero")
    sys.exit(1 if wrong else 0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=("produce", "train", "check"))
    parser.add_argument("stream", type=Path, help="the directory of the partitions")
    parser.add_argument("--events", type=int, default=100_000, help="the number of events that `produce` appends")
    parser.add_argument("--follow", action="store_true", help="make `train` wait for more events instead of exiting")
    parser.add_argument("--l1", type=float, default=1.0, help="FTRL's L1 penalty")
    given = parser.parse_args()
    {"produce": produce, "train": train, "check": check}[given.command](given)

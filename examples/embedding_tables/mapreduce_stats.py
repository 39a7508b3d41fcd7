"""Compute each item's count, mean and standard deviation over CSV files, with exactly-once updates to a table.

    paramserver launch -n 4 --local-servers stats -- python mapreduce_stats.py [FILE ...]

Each CSV or TSV file has the integer columns `item` and `value`; `--item` and `--value` choose others. In each step
every worker maps one file to rows, which the servers add up. Without files, the example generates some, and one worker
kills itself in the middle of a step. At the end, the first worker compares the table with a count in a single process.
"""

import argparse
import hashlib
import math
import os
import signal
import sys
from collections.abc import Iterable
from pathlib import Path

import numpy as np

import paramserver

Totals = dict[int, tuple[int, int, int]]  # item -> count, sum, sum of squares
VALUE_BITS = 24  # each input value must fit in this many bits
ITEMS_MAX = 1_000_000  # maximum number of distinct items
COUNT_MAX = 2**24  # each item must occur fewer times than this
GENERATED_FILES = 40  # number of input files to generate if you pass none

# Tables hold float32, which counts exactly up to 2^24. So each bit of a value and of its square gets its own column.
WIDTHS = (1, VALUE_BITS, 2 * VALUE_BITS)


def generate(path: Path, seed: list[int]) -> None:
    rng = np.random.default_rng(seed)
    items = rng.zipf(1.3, 2000)
    lines = np.column_stack([items, rng.poisson(1000 * (1 + items % 7))])
    path.parent.mkdir(exist_ok=True)
    np.savetxt(path, lines, "%d", ",", header="item,value", comments="")


def read(path: Path, names: dict[str, str], positions: list[int] | None) -> np.ndarray:
    """Return one (item, value) per line."""
    try:
        lines = paramserver.read_columns(path, {"item": int, "value": int}, names=names, positions=positions)
        pairs = np.array(lines, np.int64).reshape(-1, 2)
    except paramserver.errors.InvalidArgument as error:
        sys.exit(f"{error} (see --help)")
    except OverflowError:
        sys.exit(f"{path}: expected items and values that fit in 64 bits")
    if np.any(pairs[:, 1] >> VALUE_BITS):
        sys.exit(f"{path}: expected values from 0 to {2**VALUE_BITS - 1}")
    return pairs


def to_rows(values: np.ndarray) -> np.ndarray:
    """Encode each value as a table row: a 1 for the count, the bits of the value, and the bits of its square."""
    terms = (np.ones_like(values), values, values**2)
    bits = [(term[:, None] >> np.arange(width)) & 1 for term, width in zip(terms, WIDTHS, strict=True)]
    return np.hstack(bits).astype(np.float32)


def from_rows(keys: np.ndarray, rows: np.ndarray) -> Totals:
    """Decode the summed rows into each item's count, sum and sum of squares."""
    if rows.max(initial=0) >= COUNT_MAX:
        sys.exit(f"an item occurs {COUNT_MAX} times or more, which float32 cannot count")
    columns = np.split(rows.astype(np.int64).astype(object), np.cumsum(WIDTHS)[:-1], axis=1)
    totals = [bits @ [1 << bit for bit in range(bits.shape[1])] for bits in columns]
    return dict(zip(keys.tolist(), zip(*totals, strict=True), strict=True))


def in_one_process(files: Iterable[np.ndarray]) -> Totals:
    """Compute the same totals without the servers, to check the result."""
    totals: Totals = {}
    for item, value in (pair for pairs in files for pair in pairs.tolist()):
        count, total, squares = totals.get(item, (0, 0, 0))
        totals[item] = (count + 1, total + value, squares + value**2)
    return totals


def main(files: list[Path], seed: int, names: dict[str, str], positions: list[int] | None) -> None:
    rank, workers = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    crash = not files and rank == workers - 1 and os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0"
    if not files:
        files = [Path(f"shards/{seed}-{number}.csv") for number in range(GENERATED_FILES)]
        for number in range(rank, len(files), workers):
            generate(files[number], [seed, number])
    # A run resumes by its name, so the name identifies the input.
    name = "stats-" + hashlib.sha256(repr([workers, names, positions, *files]).encode()).hexdigest()[:8]
    steps = math.ceil(len(files) / workers)

    with paramserver.connect(timeout=300) as client:
        # SGD at rate 1 subtracts what is pushed, and the rows start at zero.
        table = paramserver.table(sum(WIDTHS), paramserver.sgd(1.0), max_rows=ITEMS_MAX, init_scale=0)
        model = client.model(
            name, tables={"items": table}, ranks=workers, rank=rank, reduction=paramserver.Reduction.SUM
        )
        for step in model.steps(steps):  # after a restart, this begins at the first step that is not applied
            number = step * workers + rank
            pairs = read(files[number], names, positions) if number < len(files) else np.empty((0, 2), np.int64)
            items, values = pairs.T
            pushed = model.push(rows={"items": (items, -to_rows(values))})
            if crash and step == steps // 2:
                print("killing this worker while its push is in flight", flush=True)
                os.kill(os.getpid(), signal.SIGKILL)
            pushed.result()
            if rank == 0:
                print(f"step {step + 1}/{steps}", flush=True)
        if rank != 0:
            return
        client.save(name, "totals.npz", weights_only=True)

    with np.load("totals.npz") as saved:
        totals = from_rows(saved["tables/items/keys"], saved["tables/items/weights"])
    for item, (count, total, squares) in sorted(totals.items(), key=lambda pair: -pair[1][0])[:5]:
        deviation = math.sqrt(count * squares - total**2) / count
        print(f"item {item}: count {count}, mean {total / count:.2f}, standard deviation {deviation:.2f}")
    expected = in_one_process(read(path, names, positions) for path in files)
    wrong = sum(totals.get(item) != expected.get(item) for item in totals | expected)
    lines = sum(count for count, _, _ in totals.values())
    print(f"result: lines {lines}, items {len(totals)}, differences from one process {wrong}")
    if wrong:
        sys.exit("the files changed during the run")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*", type=Path, metavar="FILE")
    parser.add_argument("--seed", type=int, default=1, help="the random seed for the generated files")
    for column in ("item", "value"):
        parser.add_argument(f"--{column}", default=column, metavar="NAME", help=f"the name of the {column} column")
    parser.add_argument(
        "--positions",
        type=int,
        nargs=2,
        metavar="N",
        help="the column numbers of item and value, if there is no header",
    )
    options = parser.parse_args()
    main(options.files, options.seed, {"item": options.item, "value": options.value}, options.positions)

"""Size and accuracy of the bundled CNN after each kind of export. Needs no servers, and measures no times.

python -m benchmarks.export --out benchmarks/results/export.json
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from benchmarks.common import machine, markdown, results
from paramserver.lab.simulation.reference import Block
from paramserver.model.layout import Layout
from paramserver.model.spec import NonFinite
from paramserver.worker.bundled.training.config import TrainConfig, parse_optimizer
from paramserver.worker.publish.compression import Compression
from paramserver.worker.publish.contents import NamedTensors, packed
from paramserver.worker.publish.export import export

SEEDS = (1, 2, 3, 4, 5)
STEPS = 400
KINDS = {
    "none": Compression(),
    "--dtype bf16": Compression("bf16"),
    "--dtype fp16": Compression("fp16"),
    "--dtype int8": Compression("int8"),
    "--prune 0.5": Compression(prune=0.5),
    "--dtype int8 --prune 0.5": Compression("int8", 0.5),
}


def train(name: str, seed: int) -> tuple[Mapping[str, Any], Callable[[Mapping[str, Any]], float]]:
    """Train a bundled network without servers. Return its weights and a function that measures held-out accuracy."""
    ranks = 2
    settings: dict[str, Any] = {
        "seed": seed,
        "ranks": ranks,
        "network": name,
        "optimizer": parse_optimizer("adam", name),
    }
    config = TrainConfig(servers="127.0.0.1:1", **settings)
    network, data, layout = config.build(), config.load(), Layout(config.spec())
    sources = [TrainConfig(servers="127.0.0.1:1", rank=rank, **settings).batches(data) for rank in range(ranks)]
    images, labels = data.held_out_images(), data.held_out.labels
    weights = layout.flatten(network.initial(seed))
    block = Block(config.optimizer, weights)

    def accuracy(parameters: Mapping[str, Any]) -> float:
        return round(float((network.logits(parameters, images).argmax(axis=1) == labels).mean()), 4)

    for step in range(STEPS):
        total = np.zeros_like(weights)
        for source in sources:
            batch = source.make(step)
            _, gradient = network.loss_and_gradient(layout.unflatten(weights), batch.images, batch.labels)
            total += layout.flatten(gradient)
        weights = block.update(weights, total / np.float32(ranks))
    return layout.unflatten(weights), accuracy


def measure(seed: int, path: Path) -> list[dict[str, Any]]:
    arrays, accuracy = train("cnn", seed)
    weights = paramserver.Weights(NamedTensors(packed(arrays, None, NonFinite.ALLOW).raw), STEPS, 1, "")
    rows = []
    for flags, compression in KINDS.items():
        export(weights, path, compression)
        after = accuracy(paramserver.load_weights(path))
        size = path.stat().st_size / len(weights.safetensors)
        lost = 100 * (accuracy(arrays) - after)
        rows.append({"flags": flags, "seed": seed, "size": round(size, 4), "accuracy": after, "lost": round(lost, 2)})
    return rows


def table(result: dict[str, Any]) -> str:
    rows = []
    for flags in KINDS:
        runs = [run for run in result["runs"] if run["flags"] == flags]
        lost = [run["lost"] for run in runs]
        accuracy = 100 * statistics.mean(run["accuracy"] for run in runs)
        figures = [f"{max(one['size'] for one in runs):.3f}", f"{accuracy:.2f} %", f"{statistics.mean(lost):.2f}"]
        rows.append([flags if flags == "none" else f"`{flags}`", *figures, f"{max(lost):.2f}"])
    return "\n".join(markdown.grid(["Flags", "Relative size", "Mean accuracy", "Points lost, mean", "Worst"], rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        runs = [row for seed in SEEDS for row in measure(seed, Path(directory, "cnn.safetensors"))]
    header = {"benchmark": "export", "command": machine.command("export"), "versions": machine.versions()}
    results.write(header | {"runs": runs}, options.out)


if __name__ == "__main__":
    main()

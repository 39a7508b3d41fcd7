"""Computes the expected weights at each version of the model that trains on handwritten digits, without servers.

The gradients come from the bundled network. Sums and optimizer updates use the simulator's NumPy reference, which
shares no code with the servers.

The computation runs in a subprocess with one BLAS thread, as in `paramserver worker`. The rounding of a matrix product
depends on the thread count, which must be set before NumPy is imported. The subprocess reads {"seed", "ranks",
"network", "versions": [...]} from standard input, and prints {version: {"whole": digest, "blocks": [digest of each
block]}}.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterable, Mapping
from typing import Any

from paramserver.processes.child import tied
from paramserver.processes.errors import ProcessError

ONE_THREAD = dict.fromkeys(("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1")


def digests(seed: int, ranks: int, versions: Iterable[int], network: str = "mlp") -> Mapping[int, tuple[str, ...]]:
    """Return the xxh3-128 digest of each block at each version. `network` is a value of `worker --model`."""
    found = _computed(seed, ranks, set(versions), network)
    return {version: tuple(one["blocks"]) for version, one in found.items()}


def whole_digest(seed: int, ranks: int, version: int, network: str = "mlp") -> str:
    """Return the xxh3-128 digest of all weights, which workers record when they finish."""
    return str(_computed(seed, ranks, {version}, network)[version]["whole"])


def _computed(seed: int, ranks: int, versions: set[int], network: str) -> dict[int, dict[str, Any]]:
    if not versions:
        return {}
    done = subprocess.run(
        tied([sys.executable, "-m", "paramserver.lab.chaos.reference"]),
        input=json.dumps({"seed": seed, "ranks": ranks, "network": network, "versions": sorted(versions)}),
        capture_output=True,
        text=True,
        env={**os.environ, **ONE_THREAD},
        check=False,
    )
    if done.returncode != 0:
        raise ProcessError("the reference run without faults could not be computed", done.stderr.strip()[-500:])
    return {int(version): found for version, found in json.loads(done.stdout).items()}


def compute(seed: int, ranks: int, versions: set[int], name: str) -> dict[int, dict[str, Any]]:
    from dataclasses import replace

    import numpy as np

    from paramserver.common.checksum import digest
    from paramserver.lab.simulation.reference import Block, tree_sum
    from paramserver.model.layout import Layout
    from paramserver.worker.bundled.training.config import TrainConfig, parse_optimizer

    config = TrainConfig(
        servers="127.0.0.1:1", ranks=ranks, seed=seed, network=name, optimizer=parse_optimizer("adam", name)
    )
    spec, network, data = config.spec(), config.build(), config.load()
    batches = [replace(config, rank=rank).batches(data) for rank in range(ranks)]
    layout = Layout(spec)
    places = [layout.block_slice(block) for block in range(layout.blocks)]
    weights = layout.flatten(network.initial(seed))
    blocks = [Block(spec.optimizer, weights[place]) for place in places]
    found = {}
    for version in range(max(versions) + 1):
        if version in versions:
            blocks_found = [digest([weights[place].data.cast("B")]).hex() for place in places]
            found[version] = {"whole": digest([weights.data.cast("B")]).hex(), "blocks": blocks_found}
        gradients = []
        for rank in range(ranks):
            batch = batches[rank].make(version)
            _, gradient = network.loss_and_gradient(layout.unflatten(weights), batch.images, batch.labels)
            gradients.append(layout.flatten(gradient))
        total = tree_sum(gradients)
        assert total is not None
        mean = total / np.float32(ranks)
        after = weights.copy()
        for place, block in zip(places, blocks, strict=True):
            after[place] = block.update(weights[place], mean[place])
        weights = after
    return found


def main() -> None:
    asked = json.load(sys.stdin)
    json.dump(compute(asked["seed"], asked["ranks"], set(asked["versions"]), asked["network"]), sys.stdout)


if __name__ == "__main__":
    main()

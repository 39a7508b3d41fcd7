"""Workers that come and go train a next-character model, NumPy only: 50 local steps, then one exchange.

    python examples/diloco_numpy.py 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 [--rounds 40]

Start it as often as you like, whenever you like; kill any of them, and any server. The text comes with Python. Who took
part in which round is written down, so that the run can be had again, to the bit:

    paramserver model rounds diloco-numpy --servers 127.0.0.1:7101 --json > rounds.json
    python examples/diloco_numpy.py --replay rounds.json
"""

import argparse
import json
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np

import paramserver

CONTEXT, HIDDEN, LETTERS, LOCAL_STEPS, BATCH, RATE = 8, 64, 128, 50, 64, np.float32(0.3)
TEXT = np.frombuffer("\n".join(topics.values()).encode("ascii", "replace"), np.uint8)
SEEN, UNSEEN = TEXT[:-20_000], TEXT[-20_000:]


def initial() -> dict[str, np.ndarray]:
    random = np.random.default_rng(7)
    return {
        "letters": random.normal(0, 0.3, (CONTEXT, LETTERS, HIDDEN)).astype(np.float32),
        "out": random.normal(0, 0.1, (HIDDEN, LETTERS)).astype(np.float32),
        "bias": np.zeros(LETTERS, np.float32),
    }


def loss_and_gradient(w: dict[str, np.ndarray], text: np.ndarray, at: np.ndarray) -> tuple[float, dict]:
    """Of guessing the letter after each CONTEXT letters that begin `at`."""
    given, wanted, rows = text[at[:, None] + np.arange(CONTEXT)], text[at + CONTEXT], np.arange(len(at))
    hidden = np.tanh(w["letters"][np.arange(CONTEXT), given].sum(1))
    logits = hidden @ w["out"] + w["bias"]
    odds = np.exp(logits - logits.max(1, keepdims=True))
    odds /= odds.sum(1, keepdims=True)
    loss = float(-np.log(odds[rows, wanted]).mean())
    odds[rows, wanted] -= 1
    odds /= np.float32(len(at))
    letters = np.zeros_like(w["letters"])
    back = (odds @ w["out"].T) * (1 - hidden**2)
    np.add.at(letters, (np.arange(CONTEXT), given), back[:, None])
    return loss, {"letters": letters, "out": hidden.T @ odds, "bias": odds.sum(0)}


def local_steps(base: paramserver.Tensors, member: int) -> dict[str, np.ndarray]:
    """What a member changes in a round: a function of the weights, the round and the member, so it can be had again."""
    random = np.random.default_rng([base.version, member])
    local = {name: array.copy() for name, array in base.items()}
    for _ in range(LOCAL_STEPS):
        _, gradient = loss_and_gradient(local, SEEN, random.integers(len(SEEN) - CONTEXT, size=BATCH))
        for name, array in gradient.items():
            local[name] -= RATE * array
    return {name: base[name] - local[name] for name in base}


OUTER = paramserver.momentum(0.7, 0.6, nesterov=True)
SPEC = paramserver.Spec(initial(), OUTER, mode=paramserver.rounds(grace=2.0))


def train(client: paramserver.Client, rounds: int) -> paramserver.Tensors:
    model = client.model("diloco-numpy", SPEC, initial=initial)
    base = model.join()
    for _ in model.rounds(rounds):
        done = model.contribute(local_steps(base, model.rank or 0), weight=LOCAL_STEPS, timeout=600).result()
        base = done.weights  # also if this member was late: then its steps are forgotten
        loss, _ = loss_and_gradient(base, UNSEEN, np.arange(0, len(UNSEEN) - CONTEXT, 10))
        print(f"round {done.round}: loss {loss:.3f}, members {sorted(done.members)}", flush=True)
    return base


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("servers", nargs="?")
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--replay", type=Path, metavar="FILE")
    options = parser.parse_args()
    if options.replay:
        weights = paramserver.replay(SPEC, initial(), json.loads(options.replay.read_text())["rounds"], local_steps)
    else:
        with paramserver.connect(options.servers) as client:
            weights = train(client, options.rounds)
    print(f"version {weights.version}, digest {weights.digest()}")

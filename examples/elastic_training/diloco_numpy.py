"""Elastic training with DiLoCo in NumPy: workers can join and leave while a next-character model trains.

    python examples/elastic_training/diloco_numpy.py 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 [--rounds 40]

In each round, a worker takes 50 local steps and sends the change in its weights to the servers. You can start more
workers at any time, and kill any worker or one server. The training data is Python's built-in help text.

The servers record which workers contributed to each round. From that list, you can replay the run without servers and
get bit-identical weights:

    paramserver model rounds diloco-numpy --servers 127.0.0.1:7101 --json > rounds.json
    python examples/elastic_training/diloco_numpy.py --replay rounds.json
"""

import argparse
import json
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np

import paramserver

CONTEXT = 8  # characters that predict the next one
HIDDEN = 64  # hidden units
VOCABULARY = 128  # ASCII characters
LOCAL_STEPS = 50  # steps per worker in each round
BATCH = 64  # samples per local step
LEARNING_RATE = np.float32(0.3)  # for the local steps

TEXT = np.frombuffer("\n".join(topics.values()).encode("ascii", "replace"), np.uint8)
TRAINING, HELD_OUT = TEXT[:-20_000], TEXT[-20_000:]


def initial() -> dict[str, np.ndarray]:
    rng = np.random.default_rng(7)
    return {
        "letters": rng.normal(0, 0.3, (CONTEXT, VOCABULARY, HIDDEN)).astype(np.float32),
        "out": rng.normal(0, 0.1, (HIDDEN, VOCABULARY)).astype(np.float32),
        "bias": np.zeros(VOCABULARY, np.float32),
    }


def loss_and_gradient(weights: dict[str, np.ndarray], text: np.ndarray, starts: np.ndarray) -> tuple[float, dict]:
    """Return the loss and gradient for predicting the character after each window that begins at `starts`."""
    inputs, targets, rows = text[starts[:, None] + np.arange(CONTEXT)], text[starts + CONTEXT], np.arange(len(starts))
    hidden = np.tanh(weights["letters"][np.arange(CONTEXT), inputs].sum(1))
    logits = hidden @ weights["out"] + weights["bias"]
    probabilities = np.exp(logits - logits.max(1, keepdims=True))
    probabilities /= probabilities.sum(1, keepdims=True)
    loss = float(-np.log(probabilities[rows, targets]).mean())
    # From here on, `probabilities` holds the gradient of the loss with respect to the logits.
    probabilities[rows, targets] -= 1
    probabilities /= np.float32(len(starts))
    embedding_gradient = np.zeros_like(weights["letters"])
    hidden_gradient = (probabilities @ weights["out"].T) * (1 - hidden**2)
    np.add.at(embedding_gradient, (np.arange(CONTEXT), inputs), hidden_gradient[:, None])
    return loss, {"letters": embedding_gradient, "out": hidden.T @ probabilities, "bias": probabilities.sum(0)}


def local_steps(base: paramserver.Tensors, member: int) -> dict[str, np.ndarray]:
    """Train locally for one round, and return the pseudo-gradient: the old weights minus the new weights.

    The result depends only on the weights, the round and the member, which makes a replay possible.
    """
    rng = np.random.default_rng([base.version, member])
    local = {name: array.copy() for name, array in base.items()}
    for _ in range(LOCAL_STEPS):
        _, gradient = loss_and_gradient(local, TRAINING, rng.integers(len(TRAINING) - CONTEXT, size=BATCH))
        for name, array in gradient.items():
            local[name] -= LEARNING_RATE * array
    return {name: base[name] - local[name] for name in base}


# The servers apply the outer optimizer to the mean pseudo-gradient. A round waits `grace` seconds for stragglers.
OUTER = paramserver.momentum(0.7, 0.6, nesterov=True)
SPEC = paramserver.Spec(initial(), OUTER, mode=paramserver.rounds(grace=2.0))


def train(client: paramserver.Client, rounds: int) -> paramserver.Tensors:
    model = client.model("diloco-numpy", SPEC, initial=initial)
    base = model.join()  # Become a member of the run, and get its current weights.
    for _ in model.rounds(rounds):
        result = model.contribute(local_steps(base, model.rank or 0), weight=LOCAL_STEPS, timeout=600).result()
        base = result.weights  # A worker that was too late for the round loses its steps, and continues from here.
        loss, _ = loss_and_gradient(base, HELD_OUT, np.arange(0, len(HELD_OUT) - CONTEXT, 10))
        print(f"round {result.round}: loss {loss:.3f}, members {sorted(result.members)}", flush=True)
    return base


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("servers", nargs="?", help="comma-separated addresses (default: $PARAMSERVER_SERVERS)")
    parser.add_argument("--rounds", type=int, default=40, help="stop when the run has completed this many rounds")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="replay this list of rounds instead of training")
    options = parser.parse_args()
    if options.replay:
        weights = paramserver.replay(SPEC, initial(), json.loads(options.replay.read_text())["rounds"], local_steps)
    else:
        with paramserver.connect(options.servers) as client:
            weights = train(client, options.rounds)
    print(f"version {weights.version}, digest {weights.digest()}")

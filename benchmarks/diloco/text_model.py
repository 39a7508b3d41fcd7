"""A small next-character model in NumPy, with its training text and an Adam optimizer for local steps.

A batch depends only on the seed, the member and the step. All arithmetic uses float32.
"""

from __future__ import annotations

from collections.abc import Mapping
from pydoc_data.topics import topics
from typing import Any, TypeAlias

import numpy as np

Array: TypeAlias = np.ndarray[Any, np.dtype[Any]]
Weights: TypeAlias = Mapping[str, Array]

CONTEXT, LETTERS, WIDTH, HIDDEN, BATCH = 16, 128, 24, 256, 64
HELD_OUT = 20_000
"""The number of characters at the end of the text that are held out from training."""
INNER_RATE = 4e-4
SHAPES = {
    "letters": (LETTERS, WIDTH),
    "hidden": (CONTEXT * WIDTH, HIDDEN),
    "hidden_bias": (HIDDEN,),
    "out": (HIDDEN, LETTERS),
    "out_bias": (LETTERS,),
}

ELEMENTS = sum(int(np.prod(shape)) for shape in SHAPES.values())
ONE_HOT = np.eye(LETTERS, dtype=np.float32)


class Text:
    """One member's part of the training text, and the held-out text."""

    def __init__(self, seed: int, member: int, members: int) -> None:
        text = np.frombuffer("\n".join(topics.values()).encode("ascii", "replace"), np.uint8)
        self._training_text = np.array_split(text[:-HELD_OUT], members)[member % members]
        self._held_out = text[-HELD_OUT:]
        self._key = seed, member

    def batch(self, step: int) -> tuple[Array, Array]:
        starts = np.random.default_rng((*self._key, step)).integers(len(self._training_text) - CONTEXT, size=BATCH)
        return _samples_at(self._training_text, starts)

    def held_out_loss(self, weights: Weights) -> float:
        loss, _ = loss_and_gradient(weights, *_samples_at(self._held_out, np.arange(0, HELD_OUT - CONTEXT, 10)))
        return round(loss, 4)


def _samples_at(text: Array, starts: Array) -> tuple[Array, Array]:
    return text[starts[:, None] + np.arange(CONTEXT)], text[starts + CONTEXT]


def initial_weights(seed: int) -> dict[str, Array]:
    rng = np.random.default_rng(seed)
    weights = {name: np.zeros(shape, np.float32) for name, shape in SHAPES.items()}
    weights["letters"] = rng.standard_normal(SHAPES["letters"], dtype=np.float32)
    for name in ("hidden", "out"):
        bound = np.float32(1 / np.sqrt(SHAPES[name][0]))
        weights[name] = rng.uniform(-bound, bound, SHAPES[name]).astype(np.float32)
    return weights


def loss_and_gradient(weights: Weights, contexts: Array, targets: Array) -> tuple[float, dict[str, Array]]:
    """Return the mean cross-entropy of predicting the next character, and its gradient."""
    rows = np.arange(len(contexts))
    inputs = weights["letters"][contexts].reshape(len(contexts), -1)
    hidden = np.maximum(inputs @ weights["hidden"] + weights["hidden_bias"], 0)
    logits = hidden @ weights["out"] + weights["out_bias"]
    probabilities = np.exp(logits - logits.max(axis=1, keepdims=True))
    probabilities /= probabilities.sum(axis=1, keepdims=True)
    loss = float(-np.log(np.maximum(probabilities[rows, targets], 1e-30)).mean())
    probabilities[rows, targets] -= 1
    probabilities /= np.float32(len(contexts))
    hidden_gradient = (probabilities @ weights["out"].T) * (hidden > 0)
    letters = ONE_HOT[contexts.reshape(-1)].T @ (hidden_gradient @ weights["hidden"].T).reshape(-1, WIDTH)
    return loss, {
        "letters": letters,
        "hidden": inputs.T @ hidden_gradient,
        "hidden_bias": hidden_gradient.sum(axis=0),
        "out": hidden.T @ probabilities,
        "out_bias": probabilities.sum(axis=0),
    }


class Adam:
    """The inner optimizer of one member. Its moments are never sent to the servers."""

    def __init__(self, rate: float = INNER_RATE) -> None:
        self._rate = rate
        self._count = 0
        self._moments: dict[str, tuple[Array, Array]] = {}

    def step(self, weights: dict[str, Array], gradient: Weights) -> None:
        """Changes `weights` in place."""
        self._count += 1
        rate = np.float32(self._rate * np.sqrt(1 - 0.999**self._count) / (1 - 0.9**self._count))
        for name, array in gradient.items():
            first, second = self._moments.setdefault(name, (np.zeros_like(array), np.zeros_like(array)))
            first += np.float32(0.1) * (array - first)
            second += np.float32(0.001) * (array * array - second)
            weights[name] -= rate * first / (np.sqrt(second) + np.float32(1e-8))

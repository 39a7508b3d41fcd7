"""Train an ensemble of digit classifiers on one cluster. Each process trains one model, and rank 0 combines them.

    paramserver launch -n 4 --local-servers ensemble -- python ensemble.py

The members differ in width, initial weights and bootstrap sample. They are combined by voting, by a weighted average
of their probabilities, and by stacking.

This example requires scikit-learn.
"""

import argparse
import os
from collections.abc import Mapping

import numpy as np
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression

import paramserver

WIDTHS, BATCH = (16, 24, 32, 48), 32


def initial(rng: np.random.Generator, width: int) -> dict[str, np.ndarray]:
    shapes = {"w1": (64, width), "b1": (width,), "w2": (width, 10), "b2": (10,)}
    return {name: rng.normal(0, 0.15, shape).astype(np.float32) for name, shape in shapes.items()}


def forward(weights: Mapping[str, np.ndarray], x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the hidden layer and the probability of each digit."""
    hidden = np.maximum(x @ weights["w1"] + weights["b1"], 0)
    logits = hidden @ weights["w2"] + weights["b2"]
    scores = np.exp(logits - logits.max(axis=1, keepdims=True))
    return hidden, scores / scores.sum(axis=1, keepdims=True)


def train(client: paramserver.Client, name: str, x: np.ndarray, y: np.ndarray, steps: int, seed: list[int]) -> None:
    """Train one member of the ensemble as a separate model on the servers."""
    rng = np.random.default_rng(seed)
    start, sample = initial(rng, WIDTHS[seed[-1] % len(WIDTHS)]), rng.integers(len(y), size=len(y))
    model = client.model(name, start, optimizer=paramserver.adam(0.01), rank=0, initial=start)
    weights = model.pull()
    for step in model.steps(steps):
        # The batch depends only on the step, so a restarted process computes the same gradient.
        rows = np.random.default_rng([*seed, step + 1]).choice(sample, BATCH)
        hidden, error = forward(weights, x[rows])
        if step % 100 == 0:
            loss = -np.log(error[np.arange(BATCH), y[rows]]).mean()
            print(f"{name}: step {step}/{steps}, loss {loss:.3f}", flush=True)
        error[np.arange(BATCH), y[rows]] -= 1
        error /= BATCH
        hidden_gradient = error @ weights["w2"].T * (hidden > 0)
        gradients = {
            "w1": x[rows].T @ hidden_gradient,
            "b1": hidden_gradient.sum(0),
            "w2": hidden.T @ error,
            "b2": error.sum(0),
        }
        weights = model.push_pull(gradients).result()


def combine(validation: np.ndarray, labels: np.ndarray, test: np.ndarray) -> dict[str, np.ndarray]:
    """Return each method's predictions for `test`. The inputs are probabilities of shape [member, image, digit]."""
    average = test.mean(axis=0)
    votes = np.eye(10)[test.argmax(axis=2)].sum(axis=0)
    errors = (validation.argmax(axis=2) != labels).sum(axis=1)
    stacker = LogisticRegression(max_iter=1000).fit(np.hstack(list(validation)), labels)
    return {
        "voting": (votes + average / 2).argmax(axis=1),  # the average only breaks ties
        "weighted": np.average(test, axis=0, weights=1 / (errors + 1)).argmax(axis=1),
        "stacking": stacker.predict(np.hstack(list(test))),
    }


def main(steps: int, seed: int) -> None:
    rank, members = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    images, labels = load_digits(return_X_y=True)
    images = (images / 16).astype(np.float32)
    test, validation, training = np.split(np.random.default_rng(seed).permutation(len(labels)), [360, 720])
    names = [f"ensemble-{seed}-{member}" for member in range(members)]

    with paramserver.connect(timeout=300) as client:
        train(client, names[rank], images[training], labels[training], steps, [seed, rank])
        if rank != 0:
            return
        # A subscriber waits until the model exists and has reached that step.
        trained = [paramserver.Subscriber(client, name).pull(min_version=steps) for name in names]

    def predict(rows: np.ndarray) -> np.ndarray:
        return np.stack([forward(weights, images[rows])[1] for weights in trained])

    accuracies = 100 * (predict(test).argmax(axis=2) == labels[test]).mean(axis=1)
    print("members:", ", ".join(f"{accuracy:.1f} %" for accuracy in accuracies))
    combined = combine(predict(validation), labels[validation], predict(test))
    results = [f"{method} {100 * np.mean(digits == labels[test]):.1f} %" for method, digits in combined.items()]
    print(f"result: members {accuracies.mean():.1f} %,", ", ".join(results))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=400, help="optimizer steps per member")
    parser.add_argument("--seed", type=int, default=1, help="the random seed, which is also part of the models' names")
    main(**vars(parser.parse_args()))

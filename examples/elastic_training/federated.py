"""Train a digit classifier with federated learning. Each process is a client with its own distribution of images.

    paramserver launch -n 8 --local-servers federated -- python federated.py [--server adam]

In each round half of the clients train locally and contribute the change of their weights, weighted by their number of
images. Only that change and that number leave a client.

This example requires scikit-learn.

This does not guarantee privacy. The servers see every client's update, which can reveal training data, and the example
uses neither added noise nor secure aggregation.
"""

import argparse
import os

import numpy as np
from sklearn.datasets import load_digits

import paramserver

Arrays = dict[str, np.ndarray]
HIDDEN = 64  # hidden units
BATCH = 16  # samples per local step
LOCAL_EPOCHS = 2  # passes over a client's data in each round
LOCAL_RATE = 0.1  # learning rate on the clients
CONCENTRATION = 0.3  # Dirichlet parameter; lower values split each class more unevenly among the clients

# Plain SGD at rate 1 on the mean change is FedAvg. Adam on the same mean is FedAdam.
SERVER_OPTIMIZERS = {"fedavg": paramserver.sgd(1.0), "adam": paramserver.adam(0.01, beta2=0.99, epsilon=1e-3)}


def split(seed: int, clients: int) -> tuple[np.ndarray, np.ndarray, np.ndarray, list[np.ndarray]]:
    """Return images, labels, the held-out rows and each client's rows. A real client would load only its own files."""
    images, labels = load_digits(return_X_y=True)
    rng = np.random.default_rng(seed)
    held_out, training = np.split(rng.permutation(len(labels)), [360])
    owners = np.empty(len(training), int)
    for digit in range(10):  # each digit goes mostly to a few clients
        rows = labels[training] == digit
        owners[rows] = rng.choice(clients, rows.sum(), p=rng.dirichlet([CONCENTRATION] * clients))
    owners[:clients] = np.arange(clients)  # no client is empty
    return (images / 16).astype(np.float32), labels, held_out, [training[owners == owner] for owner in range(clients)]


def initial(seed: int) -> Arrays:
    rng = np.random.default_rng(seed)
    shapes = {"w1": (64, HIDDEN), "b1": (HIDDEN,), "w2": (HIDDEN, 10), "b2": (10,)}
    return {name: rng.normal(0, 0.15, shape).astype(np.float32) for name, shape in shapes.items()}


def forward(weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    hidden = np.maximum(x @ weights["w1"] + weights["b1"], 0)
    return hidden, hidden @ weights["w2"] + weights["b2"]


def accuracy(weights: Arrays, x: np.ndarray, y: np.ndarray) -> float:
    return 100 * float(np.mean(forward(weights, x)[1].argmax(axis=1) == y))


def train(start: Arrays, x: np.ndarray, y: np.ndarray, epochs: int, seed: list[int]) -> Arrays:
    """Train a copy of the weights with minibatch SGD on the cross-entropy, and return it."""
    weights, rng = {name: array.copy() for name, array in start.items()}, np.random.default_rng(seed)
    for _ in range(epochs):
        for rows in np.array_split(rng.permutation(len(y)), max(1, len(y) // BATCH)):
            hidden, logits = forward(weights, x[rows])
            error = np.exp(logits - logits.max(axis=1, keepdims=True))
            error /= error.sum(axis=1, keepdims=True)
            error[np.arange(len(rows)), y[rows]] -= 1
            hidden_gradient = error @ weights["w2"].T * (hidden > 0)
            gradients = {
                "w1": x[rows].T @ hidden_gradient,
                "b1": hidden_gradient.sum(0),
                "w2": hidden.T @ error,
                "b2": error.sum(0),
            }
            for name, gradient in gradients.items():
                weights[name] -= LOCAL_RATE / len(rows) * gradient
    return weights


def main(server: str, rounds: int, seed: int) -> None:
    rank, clients = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    per_round = max(1, clients // 2)
    images, labels, held_out, shares = split(seed, clients)
    x, y, test = images[shares[rank]], labels[shares[rank]], (images[held_out], labels[held_out])
    print(f"client {rank} has {len(y)} images; per digit: {np.bincount(y, minlength=10).tolist()}", flush=True)

    with paramserver.connect(timeout=300) as client:
        model = client.model(
            f"federated-{server}-{seed}",
            initial(seed),
            optimizer=SERVER_OPTIMIZERS[server],
            # A round waits for all sampled clients. To tolerate dropouts, sample more clients than min_workers.
            mode=paramserver.rounds(min_workers=per_round, grace=0),
            initial=initial(seed),
        )
        for round_number in range(model.pull().version, rounds):
            base = model.pull(min_version=round_number)  # waits for the previous round
            if rank == 0 and round_number % 10 == 0:
                print(f"round {round_number}/{rounds}: accuracy {accuracy(dict(base), *test):.1f} %", flush=True)
            # All clients draw the same sample, so they agree on which of them train in this round.
            if rank not in np.random.default_rng([seed, round_number]).choice(clients, per_round, replace=False):
                continue
            base = model.join()
            if base.version == round_number:  # otherwise this client contributed before it was restarted
                local = train(dict(base), x, y, LOCAL_EPOCHS, [seed, round_number, rank])
                model.contribute({name: base[name] - local[name] for name in base}, weight=len(y)).result()
            model.leave()
        final = dict(model.pull(min_version=rounds))

    if rank == 0:  # for comparison only: the same network and number of passes, with all images in one place
        rows = np.concatenate(shares)
        epochs = max(1, rounds * LOCAL_EPOCHS * per_round // clients)
        central = train(initial(seed), images[rows], labels[rows], epochs, [seed])
        print(f"result: federated {accuracy(final, *test):.1f} %, central {accuracy(central, *test):.1f} %")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", choices=SERVER_OPTIMIZERS, default="fedavg", help="the servers' optimizer")
    parser.add_argument("--rounds", type=int, default=100, help="stop when the run has completed this many rounds")
    parser.add_argument("--seed", type=int, default=1, help="the random seed, which is also part of the model's name")
    main(**vars(parser.parse_args()))

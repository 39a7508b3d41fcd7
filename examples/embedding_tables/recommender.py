"""Train a matrix factorization model with embedding tables, and serve its recommendations over HTTP as it trains.

    paramserver launch -n 2 --local-servers state -- python recommender.py [RATINGS]

RATINGS is a CSV or TSV file with a user, an item and a rating per row. Users and items may be any numbers or strings.
Without a header, the columns are user, item, rating and optionally a Unix time, as in MovieLens. Without a file,
ratings are generated. One fifth of them is held out.

This example requires PyTorch.
"""

import argparse
import contextlib
import hashlib
import json
import os
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import numpy as np
import torch

import paramserver
import paramserver.torch

DIM = 32  # embedding size
BATCH = 1024  # approximate number of ratings per step
LEARNING_RATE = 0.05
PENALTY = 0.1  # weight of the L2 penalty on the embeddings
FOLDS = 5  # one of these folds is held out for evaluation

# Common header names for each column.
NAMES = {
    "user": "user, user id, uid, customer, customer id, reviewer, reviewer id",
    "item": "item, item id, iid, movie, movie id, film, film id, product, product id, book, book id, business id, "
    "anime id, isbn, asin",
    "rating": "rating, ratings, user rating, book rating, movie rating, star rating, stars, score, overall",
}

Rating = tuple[str, str, float]


def read_ratings(path: Path, chosen: dict[str, str] | None = None, positions: list[int] | None = None) -> list[Rating]:
    """Read the ratings from a file. Raises ValueError if the file is invalid.

    `chosen` overrides the header names of the columns. `positions` selects the columns of a file without a header.
    """
    columns: dict[str, Any] = {"user": identifier, "item": identifier, "rating": float}
    names = {key: (chosen or {}).get(key) or usual.split(", ") for key, usual in NAMES.items()}

    def without_header(row: list[str]) -> list[int] | None:
        """Assume the MovieLens order only if a fourth column is absent or a Unix time. Column 1 could be an index."""
        usual = not chosen and re.fullmatch(r"(\d{9,13}([.,]0+)?)?", "|".join(row[3:]))
        return positions or ([1, 2, 3] if usual else None)

    try:
        ratings = paramserver.read_columns(path, columns, names=names, positions=without_header)
    except paramserver.errors.InvalidArgument as error:
        raise ValueError(error) from None
    if len(ratings) < FOLDS:
        raise ValueError(f"{path}: expected at least {FOLDS} ratings, found {len(ratings)}")
    return ratings


def identifier(text: str) -> str:
    """Normalize a user or item ID."""
    if re.fullmatch(r"\d([.,]\d+)?E\+\d\d", text):
        raise ValueError("a spreadsheet has rounded this identifier")
    return re.sub(r"^(\d+)[.,]00?$", r"\1", text)  # spreadsheets and pandas may write 7 as 7.0


def generate_ratings() -> list[Rating]:
    rng = np.random.default_rng(0)
    tastes, traits, quality = (
        rng.normal(0, 0.7, (300, 3)),
        rng.normal(0, 0.7, (200, 3)),
        rng.normal(0, 0.5, 200),
    )
    users, items = np.divmod(rng.choice(300 * 200, 20_000, replace=False), 200)
    stars = 3.3 + quality[items] + (tastes[users] * traits[items]).sum(axis=1) + rng.normal(0, 0.3, len(users))
    return list(zip(map(str, users), map(str, items), stars.round().clip(1, 5).tolist(), strict=True))


def key_of(name: str) -> int:
    """Hash a name to a table key. Tables accept any 64-bit key, so no vocabulary is needed."""
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest(), "little", signed=True)


def predict(users, items, mean: float):
    """Predict ratings from user and item rows, given as tensors or arrays. Column 0 of each row is its bias."""
    return mean + users[..., 0] + items[..., 0] + (users[..., 1:] * items[..., 1:]).sum(-1)


class Factors(torch.nn.Module):
    def __init__(self, users: torch.nn.Module, items: torch.nn.Module, mean: float) -> None:
        super().__init__()
        self.users, self.items, self.mean = users, items, mean

    def forward(self, keys: torch.Tensor, stars: torch.Tensor) -> torch.Tensor:
        users, items = self.users(keys[:, 0]), self.items(keys[:, 1])
        errors = predict(users, items, self.mean) - stars
        return errors.square().sum() + PENALTY * (users.square().sum() + items.square().sum())

    @torch.no_grad()
    def rmse(self, keys: torch.Tensor, stars: torch.Tensor) -> float:
        predictions = predict(self.users(keys[:, 0]), self.items(keys[:, 1]), self.mean).clamp(stars.min(), stars.max())
        return (predictions - stars).square().mean().sqrt().item()


class Recommendations:
    """Serves recommendations from a local copy of the tables. Each response uses the rows of a single training step."""

    def __init__(self, client: paramserver.Client, name: str, ratings: list[Rating], mean: float) -> None:
        self.names, self.mean = {key_of(item): item for item in {rating[1] for rating in ratings}}, mean
        self.rated: dict[str, set[str]] = {}
        for user, item, _ in ratings:
            self.rated.setdefault(user, set()).add(item)
        subscriber = paramserver.Subscriber(client, name, copy_tables=True)
        self.weights, self.arrived = subscriber.pull(), threading.Condition()
        threading.Thread(target=self.follow, args=(subscriber,), daemon=True).start()

    def follow(self, subscriber: paramserver.Subscriber) -> None:
        with contextlib.suppress(paramserver.errors.Closed):
            for weights in subscriber.follow():
                with self.arrived:
                    self.weights = weights
                    self.arrived.notify_all()

    def best(self, user: str) -> dict[str, Any]:
        """Return the five best items that the user has not rated. An unknown user gets the best-rated items."""
        weights, rated = self.weights, self.rated.get(user, ())
        keys, items = weights.tables["items"].rows()
        order = np.argsort(-predict(weights.tables["users"].lookup([key_of(user)]), items, self.mean))
        names = (self.names[key] for key in keys[order[: 5 + len(rated)]].tolist())
        return {"user": user, "items": [name for name in names if name not in rated][:5], "step": weights.version}

    def serve(self, port: int) -> int:
        """Start an HTTP server in the background, and return its port."""
        best = self.best

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if self.headers.get("Host", "").partition(":")[0] not in ("127.0.0.1", "localhost"):
                    self.send_error(403)  # A web page may have pointed its own name at this address (DNS rebinding).
                    return
                users = parse_qs(urlsplit(self.path).query).get("user")
                self.send_response(200 if users else 400)
                self.send_header("Content-Type", "application/json")
                self.end_headers()
                self.wfile.write(json.dumps(best(users[0]) if users else {"error": "expected /?user=ID"}).encode())

        server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return server.server_port


def train_locally(model: paramserver.Model, keys, stars, mean: float, batches, test) -> float:
    """For comparison, train with torch.nn.Embedding from the same initial rows. Return the held-out RMSE."""
    tables, numbers = [], []
    for column, name in enumerate(("users", "items")):
        distinct, inverse = keys[:, column].unique(return_inverse=True)
        tables.append(torch.nn.Embedding.from_pretrained(model.tables[name].lookup(distinct), freeze=False))
        numbers.append(inverse)
    net, numbers = Factors(tables[0], tables[1], mean), torch.stack(numbers, dim=1)
    optimizer = torch.optim.Adagrad(net.parameters(), LEARNING_RATE)
    for batch in batches:
        optimizer.zero_grad()
        net(numbers[batch], stars[batch]).backward()
        optimizer.step()
    return net.rmse(numbers[test], stars[test])


def main(ratings: list[Rating], epochs: int, fold: int, port: int, compare: bool, keep_serving: bool) -> None:
    rank, ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    keys = torch.tensor([(key_of(user), key_of(item)) for user, item, _ in ratings])
    stars = torch.tensor([rating for _, _, rating in ratings])
    rng = np.random.default_rng(0)
    held_out = rng.permutation(len(stars)) % FOLDS == fold
    train, test = np.flatnonzero(~held_out), np.flatnonzero(held_out)
    mean, per_epoch = float(stars[train].mean()), max(1, len(train) // BATCH)
    # A batch depends only on its step, so a restarted worker computes the same gradient.
    batches = [batch for _ in range(epochs) for batch in np.array_split(rng.permutation(train), per_epoch)]
    name = f"recommender-{hashlib.sha256(keys.numpy().tobytes() + stars.numpy().tobytes()).hexdigest()[:8]}-{fold}"

    # These embeddings store their rows on the servers. Each step fetches only the rows that it uses.
    tables = [paramserver.torch.Embedding(None, DIM, max_rows=len(column.unique())) for column in keys.T]
    net = Factors(tables[0], tables[1], mean)
    with (
        paramserver.connect(timeout=600) as client,
        paramserver.torch.DistributedOptimizer(
            paramserver.adagrad(LEARNING_RATE), net, name=name, servers=client
        ) as optimizer,
    ):
        if rank == 0:
            print(f"{len(ratings)} ratings with a mean of {stars.mean():.3f}, model {name}")
            if compare and optimizer.model.step == 0:
                print(
                    f"torch.nn.Embedding: RMSE {train_locally(optimizer.model, keys, stars, mean, batches, test):.4f}"
                )
            serving, user = Recommendations(client, name, ratings, mean), ratings[0][0]
            print(f"serving at http://127.0.0.1:{serving.serve(port)}/?user={user}", flush=True)
        for step in optimizer.model.steps(len(batches)):
            batch = batches[step][rank::ranks]
            optimizer.zero_grad()
            (net(keys[batch], stars[batch]) * ranks).backward()  # the servers average over the ranks
            optimizer.step()
            if rank == 0 and (step + 1) % per_epoch == 0:
                rmse = net.rmse(keys[test], stars[test])
                print(f"epoch {(step + 1) // per_epoch}: RMSE {rmse:.4f}, {serving.best(user)}", flush=True)
        if rank == 0:
            with serving.arrived:
                serving.arrived.wait_for(lambda: serving.weights.version == optimizer.model.step, timeout=600)
            rmse, best = net.rmse(keys[test], stars[test]), ", ".join(serving.best(user)["items"])
            print(f"result: held-out RMSE {rmse:.4f}; for user {user}: items {best}", flush=True)
            if keep_serving:
                with contextlib.suppress(KeyboardInterrupt):
                    threading.Event().wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ratings", nargs="?", type=Path, metavar="RATINGS")
    for column in NAMES:
        parser.add_argument(f"--{column}", metavar="NAME", help=f"the name of the {column} column")
    parser.add_argument(
        "--positions",
        type=int,
        nargs=3,
        metavar="N",
        help="the column numbers of user, item and rating, if there is no header",
    )
    parser.add_argument("--epochs", type=int, default=20, help="passes over the ratings")
    parser.add_argument(
        "--fold", type=int, default=0, choices=range(FOLDS), help="which fifth of the ratings to hold out"
    )
    parser.add_argument("--port", type=int, default=0, help="the HTTP port (default: any free port)")
    parser.add_argument("--compare", action="store_true", help="first train a torch.nn.Embedding baseline")
    parser.add_argument("--keep-serving", action="store_true", help="serve after training, until Ctrl-C")
    options = vars(parser.parse_args())
    file, numbers = options.pop("ratings"), options.pop("positions")
    column_names = {column: name for column in NAMES if (name := options.pop(column))}
    try:
        all_ratings = read_ratings(file, column_names, numbers) if file else generate_ratings()
    except ValueError as error:
        parser.error(str(error))
    main(all_ratings, **options)

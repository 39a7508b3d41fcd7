"""Train TorchRec's DLRM with its embedding tables on the servers, and serve its predictions from another process.

    paramserver launch -n 2 --local-servers state -- python dlrm.py [FILE]
    PARAMSERVER_SERVERS=HOST:PORT python dlrm.py --serve 8080                # during training
    paramserver launch --local-servers state -- python dlrm.py --serve 8080  # after training
    head -3 FILE | curl --data-binary @- 127.0.0.1:8080

FILE is in the Criteo format. Each line has a label, 13 integers and 26 hexadecimal ids, separated by tabs. Any field
except the label may be empty. Without a file, the samples are generated. The last tenth is held out. To get click
probabilities, POST such lines to the serving process. Their labels may be empty, but keep all their tabs.

This example requires TorchRec.
"""

import argparse
import gzip
import hashlib
import itertools
import json
import math
import os
from collections.abc import Iterable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import numpy as np
import torch
import torchrec
from torch.nn.functional import binary_cross_entropy_with_logits
from torchrec.models.dlrm import DLRM

import paramserver
import paramserver.torch

DENSE = 13  # numeric features per sample
DIM = 16  # embedding size
LEARNING_RATE = 0.05
EMPTY = -1  # the key that marks a missing categorical value

FEATURES = [f"C{number}" for number in range(1, 27)]


class Samples:
    """Samples parsed from Criteo lines. Each ID maps to a table row below `rows`, and an empty field to an empty
    bag.
    """

    def __init__(self, lines: Iterable[str], rows: int, *, labeled: bool = True) -> None:
        labels, dense, keys = [], [], []
        for number, line in enumerate(lines, 1):
            if (fields := line.rstrip("\r\n").split("\t")) == [""]:
                continue
            try:
                if len(fields) != 40:
                    raise ValueError(f"expected 40 tab-separated fields, found {len(fields)}")
                if labeled and fields[0] not in ("0", "1"):
                    raise ValueError(f"expected the label 0 or 1, found {fields[0]!r}")
                labels.append(float(labeled and fields[0]))
                dense.append(np.array([math.log1p(max(int(value or 0), 0)) for value in fields[1:14]], np.float32))
                keys.append(np.array([int(value, 16) % rows if value else EMPTY for value in fields[14:]]))
            except ValueError as error:
                raise ValueError(f"line {number}: {error}") from None
        if len(labels) < (minimum := 10 if labeled else 1):
            raise ValueError(f"found {len(labels)} samples, but expected at least {minimum}")
        self.labels, self.dense, self.keys = torch.tensor(labels), torch.tensor(np.stack(dense)), np.stack(keys)

    def sparse(self, indices) -> torchrec.KeyedJaggedTensor:
        keys = torch.from_numpy(self.keys[indices].T.flatten())
        return torchrec.KeyedJaggedTensor(FEATURES, keys[keys != EMPTY], lengths=(keys != EMPTY).int())

    def logits(self, net: DLRM, indices) -> torch.Tensor:
        device = next(net.dense_arch.parameters()).device
        return net(self.dense[indices].to(device), self.sparse(indices)).squeeze(1)

    def loss(self, net: DLRM, indices) -> torch.Tensor:
        logits = self.logits(net, indices)
        return binary_cross_entropy_with_logits(logits, self.labels[indices].to(logits.device))


def generated_lines(count: int = 20_000) -> Iterator[str]:
    """Yield synthetic samples in the Criteo format."""
    rng = np.random.default_rng(0)
    counts, ids = rng.poisson(3, (count, DENSE)), rng.zipf(1.5, (count, len(FEATURES))) % 1000
    scores = rng.normal(0, 1.5, 1000)[ids[:, :4]].sum(axis=1) + 0.3 * counts[:, 0]
    labels = scores + rng.logistic(size=count) > np.median(scores)
    for label, numbers, sample_ids in zip(labels.tolist(), counts.tolist(), ids.tolist(), strict=True):
        hexadecimal = (f"{value * 2654435761 % 2**32:08x}" if value != 3 else "" for value in sample_ids)
        yield "\t".join([str(int(label)), *(str(value or "") for value in numbers), *hexadecimal])


def new_model(rows: int, device: str = "cpu") -> DLRM:
    """Return TorchRec's unchanged model. On the meta device, its tables take no memory."""
    torch.manual_seed(0)
    tables = [torchrec.EmbeddingBagConfig(rows, DIM, name, feature_names=[name]) for name in FEATURES]
    return DLRM(torchrec.EmbeddingBagCollection(tables, device=torch.device(device)), DENSE, [64, DIM], [64, 1])


def adagrad(net: DLRM) -> torch.optim.Optimizer:
    return torch.optim.Adagrad(net.parameters(), LEARNING_RATE, initial_accumulator_value=1e-3)


@torch.no_grad()
def evaluate(net: DLRM, samples: Samples, indices: np.ndarray) -> str:
    """Return a line with the loss, the AUC and a digest of the predictions."""
    parts = np.array_split(indices, -(-len(indices) // 4096))
    logits, labels = torch.cat([samples.logits(net, part).cpu() for part in parts]), samples.labels[indices]
    clicks, others = logits[labels == 1], logits[labels == 0].sort().values
    below = (torch.searchsorted(others, clicks) + torch.searchsorted(others, clicks, right=True)) / 2
    loss, digest = binary_cross_entropy_with_logits(logits, labels), hashlib.sha256(logits.numpy()).hexdigest()
    return f"loss {loss:.4f}, AUC {below.mean() / len(others):.4f}, digest of the predictions {digest[:16]}"


def train(samples: Samples, options: argparse.Namespace) -> None:
    rank, ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    training, held_out = np.split(np.arange(len(samples.labels)), [len(samples.labels) * 9 // 10])

    def batch(step: int) -> np.ndarray:
        """Return the samples of each rank. They depend only on the step, so a restarted worker repeats them."""
        return np.random.default_rng(step).choice(training, (ranks, options.batch_size))

    # Replace TorchRec's embedding tables with tables that are stored on the servers.
    net = paramserver.torch.convert_collections(new_model(options.rows)).to(options.device)
    with paramserver.torch.DistributedOptimizer(adagrad(net), net, name=options.name) as optimizer:
        for step in optimizer.model.steps(options.steps):
            optimizer.zero_grad()
            (loss := samples.loss(net, batch(step)[rank])).backward()
            # Request the next batch's rows early, so that the next forward pass waits less.
            net.sparse_arch.embedding_bag_collection.prefetch(samples.sparse(batch(step + 1)[rank]))
            optimizer.step()
            if rank == 0 and step % 20 == 0:
                print(f"step {step}: loss {loss.item():.4f}", flush=True)
        if rank == 0:
            print(f"result: {evaluate(net, samples, held_out)}", flush=True)

    if rank == 0 and options.compare:
        optimizer = adagrad(net := new_model(options.rows))
        for step in range(options.steps):
            optimizer.zero_grad()
            samples.loss(net, batch(step).flatten()).backward()
            optimizer.step()
        print(f"TorchRec: {evaluate(net, samples, held_out)}")


@torch.no_grad()
def serve(options: argparse.Namespace) -> None:
    """Respond to each POST request with click probabilities from the newest weights."""
    net = paramserver.torch.convert_collections(new_model(options.rows, "meta")).to(options.device)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            try:
                lines = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode().split("\n")
                samples, weights = Samples(lines, options.rows, labeled=False), subscriber.pull()
                paramserver.torch.attach_tables(net, weights.tables)
                net.load_state_dict(weights.torch())
                clicks = samples.logits(net, slice(None)).sigmoid().tolist()
                status, body = 200, {"step": weights.version, "clicks": clicks}
            except (ValueError, paramserver.errors.ParameterServerError) as error:
                status, body = 400 if isinstance(error, ValueError) else 503, {"error": str(error)}
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with paramserver.connect() as client, HTTPServer(("127.0.0.1", options.serve), Handler) as server:
        subscriber = paramserver.Subscriber(client, options.name)
        print(f"serving at http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", nargs="?", type=Path, metavar="FILE", help="a text file, or one that ends in .gz")
    parser.add_argument("--lines", type=int, default=1_000_000, help="maximum lines to read (default: 1000000)")
    parser.add_argument("--steps", type=int, default=200, help="optimizer steps (default: 200)")
    parser.add_argument("--batch-size", type=int, default=256, help="samples per rank and step (default: 256)")
    parser.add_argument("--rows", type=int, default=10_000, help="rows per table, also for --serve (default: 10000)")
    parser.add_argument("--device", default="cpu", help="the device for the dense layers (default: cpu)")
    parser.add_argument("--name", default="dlrm", help="change this name for new data or flags (default: dlrm)")
    parser.add_argument("--compare", action="store_true", help="afterwards, train the same model with TorchRec alone")
    parser.add_argument("--serve", type=int, metavar="PORT", help="serve the newest step instead of training")
    options = parser.parse_args()
    if min(options.lines, options.batch_size, options.rows) < 1:
        parser.error("--lines, --batch-size and --rows must be at least 1")
    options.name += f"-{options.rows}"  # The mapping from IDs to rows depends on the number of rows.
    if options.serve is not None:
        serve(options)
    elif options.file is None:
        train(Samples(generated_lines(), options.rows), options)
    else:
        try:
            with (gzip.open if options.file.suffix == ".gz" else open)(
                options.file, "rt", encoding="utf-8-sig"
            ) as file:
                samples = Samples(itertools.islice(file, options.lines), options.rows)
        except (OSError, EOFError, ValueError) as error:
            parser.error(f"{options.file}: {error}")
        train(samples, options)


if __name__ == "__main__":
    main()

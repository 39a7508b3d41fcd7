"""Train TorchRec's DLRM with its embedding tables on the servers, and serve its predictions from another process.

    paramserver launch -n 2 --local-servers state -- python dlrm.py [FILE]
    PARAMSERVER_SERVERS=HOST:PORT python dlrm.py --serve 8080                # during training
    paramserver launch --local-servers state -- python dlrm.py --serve 8080  # after training
    head -3 FILE | curl --data-binary @- 127.0.0.1:8080

FILE is in the Criteo format. Each line has a label, 13 counts and 26 hexadecimal ids, separated by tabs, commas or
semicolons. Any field except the label may be empty. The file may have a header, and may be compressed or archived.
Without a file, the samples are generated. The last tenth is held out. To get click probabilities, POST such lines to
the serving process. Their label column may be empty or missing.

This example requires TorchRec.
"""

import argparse
import bz2
import contextlib
import csv
import gzip
import hashlib
import io
import itertools
import json
import lzma
import math
import os
import re
import tarfile
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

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
COLUMNS = [*(f"i{number}" for number in range(1, DENSE + 1)), *(name.lower() for name in FEATURES)]


def records(lines: Iterable[str]) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the fields of each line. Empty lines, and titles above the data, are skipped."""
    started = False
    for number, line in enumerate(lines, 1):
        fields = [field.strip() for field in next(csv.reader([line], delimiter=max("\t;,", key=line.count)), [])]
        if sum(map(bool, fields)) > (not started) and (len(fields) >= 39 or not line.startswith("#")):
            started = True
            yield number, ["" if field.lower() in ("nan", "na", "n/a", "null") else field for field in fields]
        elif len(fields) >= 39 and any(fields) and fields[0] in ("0", "1"):  # A sample may have only a label.
            yield number, fields


def count(text: str) -> float:
    """Read a count, which pandas writes as 260.0."""
    if not re.fullmatch(r"([+-]?\d+([.,]0{1,2}|(\.\d+)?[eE]\+\d+)?)?", text):
        raise ValueError(f"expected an integer count, found {text!r}")
    return float(text.replace(",", ".") or 0)


@contextlib.contextmanager
def opened(path: Path) -> Iterator[io.TextIOWrapper]:
    """Open a text file, which may be compressed or be the training data in an archive."""
    with contextlib.ExitStack() as stack:
        file: Any = stack.enter_context(path.open("rb"))
        start = file.peek(6)
        if start.startswith(b"PK\3\4"):
            archive = stack.enter_context(zipfile.ZipFile(file))
            file = archive.open(max(archive.infolist(), key=lambda one: one.file_size))
        for magic, library in ((b"\x1f\x8b", gzip), (b"BZh", bz2), (b"\xfd7zXZ", lzma)):
            if start.startswith(magic):
                file = stack.enter_context(library.open(file))
        is_tar = file.read(262).endswith(b"ustar")
        file.seek(0)
        if is_tar:
            tar = stack.enter_context(tarfile.open(fileobj=file, mode="r:"))
            data = (
                one for one in tar if one.isfile() and not re.match(r"\.|readme|licen|test", Path(one.name).name, re.I)
            )
            if (member := next(data, None)) is None:
                raise ValueError("the archive has no training data")
            file = tar.extractfile(member)
        yield io.TextIOWrapper(file, "utf-8-sig")


class Samples:
    """Samples parsed from Criteo lines. Each ID maps to a table row below `rows`, and an empty field to an empty
    bag.
    """

    def __init__(self, lines: Iterable[str], rows: int, *, labeled: bool = True) -> None:
        labels: list[float] = []
        dense, keys = [], []
        columns = None
        for number, fields in records(lines):
            try:
                if not labels and {"i1", "c26"} <= set(header := [field.lower() for field in fields]):
                    label = [name for name in header if name in ("label", "click", "clicked", "target", "y")][:1]
                    columns, width = [header.index(name) for name in (*label, *COLUMNS)], len(header)
                    continue
                if not labels and columns is None and fields[40:] == [""]:  # Each line ends with a separator.
                    columns, width = list(range(40)), 41
                if columns is not None:
                    if len(fields) != width:
                        raise ValueError(f"expected {width} fields as in the first line, found {len(fields)}")
                    fields = [fields[at] for at in columns]
                # Without a label, the first id is field 14. A labeled line that lost a field has a count there.
                if len(fields) == 39 and (columns or not fields[13] or len(fields[13]) == 8):
                    if labeled:
                        raise ValueError("there is no label column, which training needs")
                    fields = ["", *fields]
                if len(fields) != 40:
                    raise ValueError(f"expected 40 tab-separated or comma-separated fields, found {len(fields)}")
                if labeled and not re.fullmatch(r"[01](\.0+)?([eE]\+0+)?", fields[0]):
                    raise ValueError(f"expected the label 0 or 1, found {fields[0]!r}")
                labels.append(float(labeled and fields[0]))
                dense.append(np.array([math.log1p(max(count(value), 0)) for value in fields[1:14]], np.float32))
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


def generated_lines(size: int = 20_000) -> Iterator[str]:
    """Yield synthetic samples in the Criteo format."""
    rng = np.random.default_rng(0)
    counts, ids = rng.poisson(3, (size, DENSE)), rng.zipf(1.5, (size, len(FEATURES))) % 1000
    scores = rng.normal(0, 1.5, 1000)[ids[:, :4]].sum(axis=1) + 0.3 * counts[:, 0]
    labels = scores + rng.logistic(size=size) > np.median(scores)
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
            if self.headers.get("Host", "").partition(":")[0] not in ("127.0.0.1", "localhost"):
                self.send_error(403)  # A web page may have pointed its own name at this address (DNS rebinding).
                return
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
    parser.add_argument("file", nargs="?", type=Path, metavar="FILE", help="a text file, which may be compressed")
    parser.add_argument("--lines", type=int, default=1_000_000, help="maximum lines to read (default: 1000000)")
    parser.add_argument("--steps", type=int, default=200, help="optimizer steps (default: 200)")
    parser.add_argument("--batch-size", type=int, default=256, help="samples per rank and step (default: 256)")
    parser.add_argument("--rows", type=int, default=10_000, help="rows per table, also for --serve (default: 10000)")
    parser.add_argument(
        "--device", default="cpu", help="cpu (default), or cuda for the dense layers on each rank's GPU"
    )
    parser.add_argument("--name", default="dlrm", help="change this name for new data or flags (default: dlrm)")
    parser.add_argument("--compare", action="store_true", help="afterwards, train the same model with TorchRec alone")
    parser.add_argument("--serve", type=int, metavar="PORT", help="serve the newest step instead of training")
    options = parser.parse_args()
    if min(options.lines, options.batch_size, options.rows) < 1:
        parser.error("--lines, --batch-size and --rows must be at least 1")
    if options.device == "cuda":  # Otherwise, every rank would use GPU 0.
        if not torch.cuda.is_available():
            parser.error("--device cuda: PyTorch finds no GPU")
        torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count())
    options.name += f"-{options.rows}"  # The mapping from IDs to rows depends on the number of rows.
    if options.serve is not None:
        serve(options)
    elif options.file is None:
        train(Samples(generated_lines(), options.rows), options)
    else:
        try:
            with opened(options.file) as file:
                samples = Samples(itertools.islice(file, options.lines), options.rows)
        except (EOFError, zlib.error, lzma.LZMAError, tarfile.TarError, zipfile.BadZipFile) as error:
            parser.error(f"{options.file}: cannot decompress it, so it may be corrupt: {error}")
        except UnicodeDecodeError as error:
            parser.error(f"{options.file}: {error}; save it again with the encoding UTF-8")
        except (OSError, ValueError, csv.Error) as error:
            parser.error(f"{options.file}: {error}")
        train(samples, options)


if __name__ == "__main__":
    main()

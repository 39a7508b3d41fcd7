"""A worker whose computing time and upload rate follow a file: paced_worker.py SERVERS RANK RANKS FILE

The file has a JSON object with `compute_s` and `bytes_per_s`. The kernel enforces the rate on the worker's own sockets.
"""

import contextlib
import json
import os
import socket
import sys
import time
from pathlib import Path

import numpy as np

import paramserver

SO_MAX_PACING_RATE = 47
UNLIMITED = -1


def limit_uploads(bytes_per_s):
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # Most descriptors are no sockets.
            with socket.fromfd(int(descriptor), socket.AF_INET, socket.SOCK_STREAM) as connection:
                connection.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, bytes_per_s or UNLIMITED)


def main(servers, rank, ranks, orders):
    gradient, bytes_per_s = {"w": np.ones(64 << 10, np.float32)}, 0
    with paramserver.connect(servers) as client:
        model = client.model("job", optimizer=paramserver.sgd(1e-6), rank=rank, ranks=ranks, initial=gradient)
        while True:
            order = json.loads(orders.read_text())
            if order["bytes_per_s"] != bytes_per_s:
                limit_uploads(bytes_per_s := order["bytes_per_s"])
            time.sleep(order["compute_s"])
            model.push_pull(gradient, scalars={"loss": rank}).result()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), Path(sys.argv[4]))

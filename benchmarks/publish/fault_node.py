"""The trainer or a reader for the part `faults`, which kills and restarts both.

The trainer reports each version before it is sent and after it is acknowledged. A reader pulls the newest version in a
loop, and reports when each read started and what it returned.
"""

from __future__ import annotations

import argparse

import numpy as np

import paramserver
from benchmarks.publish.orders import emit
from paramserver.errors import ParameterServerError
from paramserver.model.spec import NonFinite
from paramserver.worker.publish.contents import packed

NAME = "struck"
TIMEOUT_S = 120.0
CHANGED = 100
"""Each version changes one in this many weights."""


def train(servers: str, session: str, elements: int, versions: int) -> None:
    rng = np.random.default_rng()
    weights = rng.standard_normal(elements, np.float32)
    with paramserver.connect(servers, timeout=TIMEOUT_S, session_file=session) as client:
        publisher = paramserver.Publisher(client, NAME)
        published = client.describe(NAME).published
        version = published[-1].version + 1 if published else 1
        emit(ready=True)
        while version <= versions:
            weights[version % CHANGED :: CHANGED] = rng.standard_normal()
            emit(offered=version, digest=packed({"w": weights}, None, NonFinite.REJECT).named.hex())
            emit(published=publisher.publish({"w": weights}, version=version, timeout=TIMEOUT_S).version)
            version += 1
    emit(done=True)


def read(servers: str) -> None:
    with paramserver.connect(servers, timeout=TIMEOUT_S) as client:
        reader = paramserver.Subscriber(client, NAME)
        emit(ready=True)
        while True:
            emit(asked=True)
            try:
                weights = reader.pull()
            except ParameterServerError as error:
                emit(failed=str(error))
                continue
            emit(version=weights.version, digest=weights.digest)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("servers")
    parser.add_argument("--session", help="run as the trainer, with this session file (default: a reader)")
    parser.add_argument("--elements", type=int, default=0)
    parser.add_argument("--versions", type=int, default=0)
    options = parser.parse_args()
    if options.session:
        train(options.servers, options.session, options.elements, options.versions)
    else:
        read(options.servers)


if __name__ == "__main__":
    main()

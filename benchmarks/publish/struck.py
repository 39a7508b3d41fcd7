"""A trainer that is killed and goes on, and readers that look for the newest version again and again.

Both tell enough to judge: what was offered and acknowledged, what was read, and when it was asked for. Must not know:
who kills whom.
"""

from __future__ import annotations

import argparse

import numpy as np

import paramserver
from benchmarks.publish.orders import tell
from paramserver.errors import ParameterServerError
from paramserver.model.spec import NonFinite
from paramserver.worker.publish.contents import packed

NAME = "struck"
TIMEOUT_S = 120.0
CHANGED = 100
"""One weight in so many changes with each version."""


def train(servers: str, session: str, elements: int, versions: int) -> None:
    draw = np.random.default_rng()
    weights = draw.standard_normal(elements, np.float32)
    with paramserver.connect(servers, timeout=TIMEOUT_S, session_file=session) as client:
        publisher = paramserver.Publisher(client, NAME)
        published = client.describe(NAME).published
        version = published[-1].version + 1 if published else 1
        tell(ready=True)
        while version <= versions:
            weights[version % CHANGED :: CHANGED] = draw.standard_normal()
            tell(offered=version, digest=packed({"w": weights}, None, NonFinite.REJECT).named.hex())
            tell(published=publisher.publish({"w": weights}, version=version, timeout=TIMEOUT_S).version)
            version += 1
    tell(done=True)


def read(servers: str) -> None:
    with paramserver.connect(servers, timeout=TIMEOUT_S) as client:
        reader = paramserver.Subscriber(client, NAME)
        tell(ready=True)
        while True:
            tell(asked=True)
            try:
                weights = reader.pull()
            except ParameterServerError as error:
                tell(failed=str(error))
                continue
            tell(version=weights.version, digest=weights.digest)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("servers")
    parser.add_argument("--session", help="publish, with this file; without it: read")
    parser.add_argument("--elements", type=int, default=0)
    parser.add_argument("--versions", type=int, default=0)
    options = parser.parse_args()
    if options.session:
        train(options.servers, options.session, options.elements, options.versions)
    else:
        read(options.servers)


if __name__ == "__main__":
    main()

"""Runs a job whose ranks are threads, and reads the JSON behind its monitoring page."""

import contextlib
import json
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np

import paramserver
from paramserver.lab.cluster import Cluster

ONES = {"w": np.ones(4, np.float32)}


@contextlib.contextmanager
def training(
    cluster: Cluster, name: str, computing_s: list[float], scalars: Callable[[int], dict[str, float]]
) -> Iterator[None]:
    """Train until the context exits. Each rank computes for its time in `computing_s` per step."""
    stopping = threading.Event()
    stopped = threading.Event()
    # All ranks must end after the same step, so one thread decides for all of them.
    together = threading.Barrier(len(computing_s), lambda: stopping.is_set() and stopped.set())

    def train(rank: int) -> None:
        try:
            model = client.model(name, optimizer=paramserver.sgd(0.1), ranks=len(computing_s), rank=rank, initial=ONES)
            while not stopped.is_set():
                time.sleep(computing_s[rank])
                model.push_pull(ONES, scalars=scalars(model.step)).result()
                together.wait()
        finally:
            together.abort()

    with paramserver.connect(cluster.endpoints, timeout=60) as client, ThreadPoolExecutor(len(computing_s)) as pool:
        ranks = [pool.submit(train, rank) for rank in range(len(computing_s))]
        try:
            yield
        finally:
            stopping.set()
            for rank in ranks:
                with contextlib.suppress(threading.BrokenBarrierError):
                    rank.result()


def page_of(cluster: Cluster) -> str:
    return f"http://{cluster.metrics_addresses[1]}/"


def jobs_on(cluster: Cluster) -> list[dict]:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{page_of(cluster)}state") as response:
        return json.load(response)["jobs"]

"""Helpers that start `paramserver serve` with sample predictors and send it requests."""

from __future__ import annotations

import contextlib
import http.client
import json
import sys
from pathlib import Path
from typing import Any

from paramserver.lab.cluster import Cluster, wait_for
from paramserver.processes.child import Child

MODULE = """
import numpy as np

class Values:
    '''Returns the distinct values in the weights. An unmixed version has exactly one.'''

    def __init__(self, weights):
        self.weights = weights

    def __call__(self, inputs):
        return sorted({float(value) for array in self.weights.values() for value in np.unique(array)})

def product(weights, inputs):
    return np.asarray(inputs) @ weights["w"]
"""


def serve(cluster: Cluster, directory: Path, port: int, *args: str) -> Child:
    (directory / "served.py").write_text(MODULE)
    command = [sys.executable, "-m", "paramserver", "serve", *args, "--listen", f"127.0.0.1:{port}"]
    command += ["--servers", cluster.endpoints]
    return cluster.start_child(f"serve at {port}", command, {"PYTHONPATH": str(directory)})


def await_ready(*children: Child) -> None:
    def ready() -> bool:
        assert all(child.running for child in children), [child.last_words() for child in children]
        return all("ready name=" in child.output() for child in children)

    wait_for(ready, "every process to be ready", 60)


def post_predict(port: int, body: str, connection: http.client.HTTPConnection | None = None) -> tuple[int, Any]:
    """POST to /predict. Return the status and either the parsed JSON or the error text."""
    to = connection or http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        to.request("POST", "/predict", body)
        response = to.getresponse()
        text = response.read()
        return response.status, json.loads(text) if response.status == 200 else text.decode()
    finally:
        if connection is None:
            to.close()


def get_text(port: int, path: str) -> tuple[int, str]:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()

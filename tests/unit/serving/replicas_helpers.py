"""Sample weights and a prediction service that runs without a cluster."""

from __future__ import annotations

import json
from typing import Any

import numpy as np

from paramserver.serving.predictors import Maker
from paramserver.serving.replica import LoadedVersions
from paramserver.serving.service import Service
from paramserver.worker.publish.contents import NamedTensors
from paramserver.worker.publish.subscriber import Weights


def weights(version: int, name: str = "w", size: int = 2) -> Weights:
    header = json.dumps({name: {"dtype": "F32", "shape": [size], "data_offsets": [0, 4 * size]}}).encode()
    raw = len(header).to_bytes(8, "little") + header + np.full(size, version, np.float32).tobytes()
    return Weights(NamedTensors(np.frombuffer(raw, np.uint8)), version, 1, str(version), ())


def service_of(make: Maker, first: Weights, **options: Any) -> tuple[Service, LoadedVersions]:
    service = Service("w", make, "127.0.0.1:0", threads=1, request_bytes_max=1000, **options)
    service._replicas = replicas = LoadedVersions("w", make, lambda _: None)
    replicas.take(first)
    service._there.set()
    return service, replicas

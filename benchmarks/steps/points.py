"""Defines the workloads."""

from __future__ import annotations

from typing import NamedTuple

RATE, MOMENTUM = 2.0**-10, 0.5
WORKLOADS = {
    "dense": "Each worker pushes a gradient of KIB, and receives the weights (SGD with momentum). Nothing is computed.",
    "tls": "The same with mutual TLS.",
    "grpc": "The same over gRPC, without data connections.",
    "clipped": "Each worker trains a PyTorch model of 2 MB, with AdamW and gradient clipping.",
    "quickstart": "The README's `paramserver worker`, from its start to its end.",
}
SIZED = ("dense", "tls", "grpc")
QUICKSTART_STEPS = 500
USUAL_POINTS = "dense:1:4 dense:2:64 dense:8:64 dense:2:1024 dense:8:1024 dense:2:16384 dense:8:16384 dense:2:65536"
OTHER_POINTS = "tls:2:1024 grpc:2:1024 clipped:2 quickstart:2"
"""With all systems, `dense:32:64` needs about 16 GB of memory, and `dense:2:262144` more than 24 GB."""


class Point(NamedTuple):
    workload: str
    workers: int
    kib: int = 0

    @classmethod
    def parse(cls, text: str) -> Point:
        """Read WORKLOAD:WORKERS[:KIB]. Raises ValueError."""
        workload, *numbers = text.split(":")
        if workload not in WORKLOADS or len(numbers) != 1 + (workload in SIZED) or min(map(int, numbers)) < 1:
            raise ValueError(text)
        return cls(workload, *map(int, numbers))

    @property
    def name(self) -> str:
        return ":".join(str(part) for part in self if part)

    @property
    def values(self) -> int:
        """The number of weights."""
        return self.kib * 256


def weight_after(steps: int) -> float:
    """Return the value of every weight after these steps with gradients of 1, starting from 0."""
    return -RATE / (1 - MOMENTUM) * (steps - MOMENTUM * (1 - MOMENTUM**steps) / (1 - MOMENTUM))

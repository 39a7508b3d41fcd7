"""The workload of one measurement, which is the same for every system.

A model of N MB has N * 2**20 bytes, but MB/s and GB use powers of ten. Throughput counts fp32 bytes regardless of the
codec (F2 model-bytes).
"""

from __future__ import annotations

from dataclasses import dataclass

LEARNING_RATE = 1e-3
SEED = 7


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A workload in which each of `workers` ranks pushes a gradient and pulls the new weights in every step."""

    model_mb: int
    workers: int
    codec: str = "fp32"
    optimizer: str = "sgd"
    rows: int = 0
    """The rows of a table that each rank also looks up and updates. Only paramserver supports them."""

    @property
    def model_bytes(self) -> int:
        return self.model_mb << 20

    @property
    def elements(self) -> int:
        return self.model_bytes // 4

    @property
    def step_bytes(self) -> int:
        """The fp32 bytes that all workers push and pull in one step."""
        return 2 * self.model_bytes * self.workers

    @property
    def name(self) -> str:
        """The prefix of this case's ratio names."""
        optimizer = "" if self.optimizer == "sgd" else f"_{self.optimizer}"
        return f"{self.codec}_{self.model_mb}mb_w{self.workers}{optimizer}"

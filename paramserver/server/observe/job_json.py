"""Converts a job to JSON, for the commands and the monitoring page."""

from __future__ import annotations

import json
import math
from dataclasses import asdict
from typing import Any

from paramserver.server.observe.jobs import Job


def job_json(job: Job) -> dict[str, Any]:
    """Return the job's fields.

    The loss of a job that diverges is not finite, and JSON has no such numbers. They become the strings "NaN",
    "Infinity" and "-Infinity", which Python's `float` and JavaScript's `Number` accept.
    """
    scalars = [
        {
            "name": one.name,
            "step": one.step,
            "value": _number(one.value),
            "curve": [[step, _number(value)] for step, value in one.curve],
        }
        for one in job.scalars
    ]
    return asdict(job) | {"scalars": scalars}


def _number(value: float) -> float | str:
    return value if math.isfinite(value) else json.dumps(value)

"""1,024 ranks take 20 clipped AdamW steps with tracked state on three servers, and a leader is killed in mid-step.

All ranks run in this process. The reference is a model with one rank, which pushes the sum that NumPy computes over the
same tree. Every rank compares its weights with the reference after every step.
"""

from __future__ import annotations

import statistics
import time
from typing import Any

import paramserver
from benchmarks.scale import _ranks
from paramserver.numerics.types import Flat
from paramserver.worker.api.model.model import steps_of

BLOCKS = 1


def pairwise_sum(rows: Flat) -> Flat:
    if len(rows) == 1:
        return rows[0]
    half = 1 << (len(rows) - 1).bit_length() - 1
    return pairwise_sum(rows[:half]) + pairwise_sum(rows[half:])


def measure(quick: bool) -> dict[str, Any]:
    return run(70, 3) if quick else run(1024, 20)


def run(ranks: int, steps: int) -> dict[str, Any]:
    identical, clipped, durations = True, 0, []
    with _ranks.cluster_of(3) as cluster, paramserver.connect(cluster.endpoints, timeout=_ranks.TIMEOUT_S) as client:
        reference = _ranks.open_model(client, "reference", BLOCKS, 1, 0)
        began_s = time.monotonic()
        with _ranks.joined(cluster, ranks, BLOCKS) as models:
            join_s = time.monotonic() - began_s
            for step in range(steps):
                gradients = _ranks.gradients_of(step, ranks, BLOCKS)
                leader = cluster.leader_of(models[0].groups[0]) if step == steps // 2 else None
                began_s = time.monotonic()
                pushed = _ranks.push(models, step, gradients)
                if leader is not None:
                    cluster.kill(leader)
                results = {future.result()["w"].tobytes() for future in pushed}
                durations.append(time.monotonic() - began_s)
                identical &= results == {reference.push_pull({"w": pairwise_sum(gradients)}).result()["w"].tobytes()}
                clipped += (models[-1].grad_norm or 0) > 1
            records = [steps_of(model).get_record(steps, "state", rank, None)[0] for rank, model in enumerate(models)]
    states = [record and record.value for record in records]
    return {
        "ranks": ranks,
        "steps": steps,
        "model_bytes": BLOCKS * _ranks.BLOCK_BYTES,
        "clipped_steps": clipped,
        "bit_identical": identical,
        "tracked_state_intact": states == [_ranks.state_of(rank, steps - 1) for rank in range(ranks)],
        "join_s": round(join_s, 1),
        "step_s": round(statistics.median(durations), 2),
        "failover_step_s": round(durations[steps // 2], 2),
    }

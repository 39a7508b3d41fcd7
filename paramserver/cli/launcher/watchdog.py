"""Detects a hung worker on this machine by asking the servers which ranks the current step is waiting for."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

import grpc

from paramserver.admin import status
from paramserver.common.errors import Refusal
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc
from paramserver.wire.awaited import awaited
from paramserver.worker.cluster.session import noted_rank

POLL_S_MAX = 5.0


def run(
    servers: Sequence[str], sessions: Sequence[str], limit_s: float, hung: Callable[[int, float, str], None]
) -> NoReturn:
    """Poll the servers forever, and report each local worker that has blocked a step for `limit_s` seconds.

    Every poll calls `hung(local_rank, limit_s, cause)` for each such worker. `sessions` lists the local workers'
    session files. Each file names its worker's model and rank, so workers of other jobs on the same servers are not
    mistaken for local workers.
    """
    since: dict[tuple[str, int, frozenset[str], int], float] = {}
    while True:
        time.sleep(min(limit_s / 4, POLL_S_MAX))
        waits = [(*one[:3], rank) for one in awaited(statuses(servers)).values() for rank in one.clients]
        now_s = time.monotonic()
        since = {wait: since.get(wait, now_s) for wait in waits}
        for (model, step, _, rank), first_s in since.items():
            for local, path in enumerate(sessions if now_s - first_s >= limit_s else ()):
                if noted_rank(Path(path), model) == rank:
                    hung(
                        local, limit_s, f"step {step} of {model!r} has waited for this rank for {now_s - first_s:.0f} s"
                    )


def statuses(servers: Sequence[str]) -> list[pb.NodeStatus]:
    """Return the status of every node that responds."""
    answers: list[pb.NodeStatus] = []
    with contextlib.suppress(Refusal):
        for address in status.everybody(servers):
            with contextlib.suppress(grpc.RpcError), status.open_channel(address) as channel:
                stub: Any = paramserver_pb2_grpc.AdminStub(channel)
                answers.append(stub.Status(pb.StatusRequest(), timeout=status.ASK_TIMEOUT_S))
    return answers

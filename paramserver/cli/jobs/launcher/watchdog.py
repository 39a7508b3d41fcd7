"""Detects a hung worker on this machine by asking the servers which ranks the current step is waiting for."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import grpc

from paramserver.admin import status
from paramserver.common.errors import Refusal
from paramserver.model.companions import internal
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc
from paramserver.wire.awaited import awaited
from paramserver.worker.cluster.session import noted_rank

POLL_S_MAX = 5.0


class Workers(NamedTuple):
    """This machine's workers: their session files, the ranks that the launcher gave them, and their launch."""

    sessions: Sequence[str]
    ranks: range
    launch: str

    def holding(self, model: str, rank: int) -> list[int]:
        """Return the local ranks that have this rank in the model. Other jobs may share the servers.

        A session file names the models that its worker has opened. A worker opens an internal model only when it
        reaches the first call that needs it, and has the same rank there as in the model's owner.
        """
        if model == f"torch.distributed.{self.launch}":
            return [self.ranks.index(rank)] if rank in self.ranks else []
        names = {model, (internal(model, None) or (model,))[0]}
        return [at for at, path in enumerate(self.sessions) if rank in (noted_rank(Path(path), one) for one in names)]

    def starting(self, model: str, rank: int) -> list[int]:
        """Return the local rank that has yet to open a model which another local worker uses under its given rank."""
        ours = any(noted_rank(Path(path), model) == own for path, own in zip(self.sessions, self.ranks, strict=False))
        return [self.ranks.index(rank)] if ours and rank in self.ranks else []


def run(servers: Sequence[str], own: Workers, limit_s: float, hung: Callable[[int, float, str], None]) -> NoReturn:
    """Poll the servers forever, and report each local worker that has blocked the others for `limit_s` seconds.

    Every poll calls `hung(local_rank, limit_s, cause)` for each such worker.
    """
    since: dict[tuple[str, int, frozenset[str], int, bool], float] = {}
    while True:
        time.sleep(min(limit_s / 4, POLL_S_MAX))
        steps = awaited(statuses(servers)).values()
        waits = [(*one[:3], rank, bool(client)) for one in steps for rank, client in one.clients.items()]
        now_s = time.monotonic()
        since = {wait: since.get(wait, now_s) for wait in waits}
        for (model, step, _, rank, connected), first_s in since.items():
            if now_s - first_s >= limit_s:
                cause = f"step {step} of {model!r} has waited for this rank for {now_s - first_s:.0f} s"
                for local in own.holding(model, rank) or ([] if connected else own.starting(model, rank)):
                    hung(local, limit_s, cause)


def statuses(servers: Sequence[str]) -> list[pb.NodeStatus]:
    """Return the status of every node that responds."""
    answers: list[pb.NodeStatus] = []
    with contextlib.suppress(Refusal):
        for address in status.everybody(servers):
            with contextlib.suppress(grpc.RpcError), status.open_channel(address) as channel:
                stub: Any = paramserver_pb2_grpc.AdminStub(channel)
                answers.append(stub.Status(pb.StatusRequest(), timeout=status.ASK_TIMEOUT_S))
    return answers

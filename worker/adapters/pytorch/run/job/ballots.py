"""Exchanges the ranks' votes. Only here does a rank wait for another rank's script (J14 bounded-waits)."""

from __future__ import annotations

import contextlib
import logging
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.run.job.decision import Vote

log = logging.getLogger("paramserver")

SAME_STEPS = "every rank must run the same number of iterations, and step its optimizer in the same ones"
TOGETHER, ALONE, SKIPPED = "together", "alone", "skipped"
"""All ranks store a milestone, or rank 0 does, or none does."""
MEETING_S = 1.0
"""How long rank 0 waits for another rank to call `keep()`, before it stores the milestone alone."""
PATIENCE_S = 10.0
_LATE = "has not ended its step"
_ABOUT_SCRIPT = re.compile("pytorch/(resume|run/state|run/loop)/")


class Ballots:
    """`group` is the process group for the votes, or None for a single rank. `token` identifies this job."""

    def __init__(self, name: str, group: Any, token: str) -> None:
        self._name, self._group, self._token = name, group, token
        self._size = 1 if group is None else group.size()
        self._store = None if group is None else internals.store_of(group)
        self._ballot: tuple[Any, torch.Tensor, int] | None = None
        self._round, self._meetings = 0, Counter[str]()
        self._limit_s: float | None = None

    @contextlib.contextmanager
    def limited(self, seconds: float) -> Iterator[None]:
        """Let the votes in this block fail after `seconds`, if that is less than the process group's timeout."""
        if self._group is not None:
            self._limit_s = min(seconds, internals.timeout_of(self._group).total_seconds())
        try:
            yield
        finally:
            self._limit_s = None

    def cast(self, vote: Vote) -> None:
        self._ballot, self._round = self._send(vote), self._round + 1
        self._meetings.clear()

    def count(self) -> Vote:
        """Wait for the result of the last vote."""
        return Vote() if self._ballot is None else self._result(*self._ballot)

    def replace(self, result: Vote) -> None:
        """Let `count` return this result, because all ranks have acted on the real one."""
        self._ballot = None, torch.tensor(result, dtype=torch.int64, device="cpu"), result.step // self._size

    def largest(self, number: int) -> int:
        """Return the largest number that any rank passes."""
        value = torch.tensor([number], dtype=torch.int64, device="cpu")
        self._await(self._reduce(value, dist.ReduceOp.MAX))
        return int(value)

    def meet(self, name: str, wanted: Callable[[], bool] | None) -> str:
        """Find out which ranks store a milestone. `wanted` is None if it needs all ranks, and is called on rank 0.

        The other ranks may never make this call, and may even wait for rank 0 in a barrier. The first rank that writes
        to the group's key-value store therefore decides.
        """
        way = TOGETHER
        if self._store is not None and wanted is not None:
            self._meetings[name] += 1
            key = f"paramserver/{self._token}/{self._round}/{self._meetings[name]}/{name}"
            if not self._group.rank():
                way, deadline = ALONE if wanted() else SKIPPED, time.monotonic() + MEETING_S
                while way == ALONE and time.monotonic() < deadline and not self._store.check([key]):
                    time.sleep(0.005)
            try:
                way = self._store.compare_set(key, "", way).decode()
            except dist.DistNetworkError:  # Rank 0 holds the store, and has already finished.
                return SKIPPED
        if way == TOGETHER:
            ballot, warn_at = self._send(Vote(keeping=1)), time.monotonic() + PATIENCE_S
            while self._group and not self._group.rank() and not ballot[0].is_completed():
                time.sleep(0.002)
                if time.monotonic() > warn_at:  # The other ranks may be in a barrier, and never vote.
                    log.warning("run %r waits for every rank to call keep() or keep_best()", self._name)
                    break
            self._result(*ballot, "has not called keep() or keep_best(), as every rank must here,")
        return way

    def is_first(self, record: logging.LogRecord) -> bool:
        """Filter a warning about the script, which all ranks would log. Rank 0 has a moment to log it first."""
        if self._store is None or record.levelno != logging.WARNING or not _ABOUT_SCRIPT.search(record.pathname):
            return True
        key = f"paramserver/{self._token}/" + re.sub(r"rank \d+", "", record.getMessage())
        try:
            deadline = time.monotonic() + MEETING_S
            while self._group.rank() and time.monotonic() < deadline and not self._store.check([key]):
                time.sleep(0.005)
            return bool(self._store.compare_set(key, "", own := str(self._group.rank())).decode() == own)
        except RuntimeError:  # Rank 0 holds the store, and has already finished.
            return True

    def _send(self, vote: Vote) -> tuple[Any, torch.Tensor, int]:
        sums = torch.tensor(vote, dtype=torch.int64, device="cpu")
        return self._reduce(sums, dist.ReduceOp.SUM), sums, vote.step

    def _reduce(self, values: torch.Tensor, operation: Any) -> Any:
        options = dist.AllreduceOptions()
        options.reduceOp = operation
        if self._limit_s is not None:  # A call that is only abandoned would still block the exit of the process.
            options.timeout = timedelta(seconds=self._limit_s)
        return self._group and self._group.allreduce([values], options)

    def _result(self, work: Any, sums: torch.Tensor, step: int, late: str = _LATE) -> Vote:
        self._await(work, late)
        votes = Vote(*sums.tolist())
        if 0 < votes.keeping < self._size:
            raise FailedPrecondition(
                f"only some ranks of run {self._name!r} called keep() or keep_best()",
                "call them on every rank; rank 0 alone is enough only if DDP gives it all weights",
            )
        if votes.step != step * self._size:
            raise FailedPrecondition(f"the ranks of run {self._name!r} are not all at step {step}", SAME_STEPS)
        return votes

    def _await(self, work: Any, late: str = _LATE) -> None:
        try:
            if work is not None:
                work.wait()
        except RuntimeError as error:  # Scripts may catch PyTorch's type.
            cause = f"has exited, or {late} within the timeout of init_process_group"
            if self._limit_s is not None:
                cause = f"has exited, or has not left the loop within {self._limit_s:g} s; {SAME_STEPS}"
            raise type(error)(f"another rank of run {self._name!r} {cause}. PyTorch reported: {error}") from error

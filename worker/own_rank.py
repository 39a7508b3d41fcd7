"""Tells a script its rank and the number of ranks, as its launcher has set them in the environment."""

from __future__ import annotations

import os
from collections.abc import Mapping

from paramserver.errors import InvalidArgument
from paramserver.worker.environment import RANK, RANKS

_LAUNCHERS = (*zip(RANK, RANKS, strict=True), ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"))
"""The variables with the rank and the number of ranks, for `paramserver launch`, torchrun and srun.

The first pair that is set applies, because srun may start one of the other launchers. A batch script without srun has
`SLURM_PROCID` and `SLURM_NTASKS` although it is a single process. Only srun sets `SLURM_STEP_NUM_TASKS`.
"""


def rank() -> int:
    """Return the rank of this process under `paramserver launch`, torchrun or Slurm's srun, and otherwise 0.

    It needs no client, so a script can divide its data before it opens a model. If `paramserver launch` starts a
    process group as one worker, as with `--process-group` or a nested torchrun, all its processes get that rank.

    Raises:
        InvalidArgument: The launcher's environment variables are invalid.

    Examples:
        ```python
        rank, ranks = paramserver.rank(), paramserver.ranks()
        own_samples = range(1000)[rank::ranks]
        ```
    """
    return _launched(os.environ)[0]


def ranks() -> int:
    """Return the number of processes that `paramserver launch`, torchrun or Slurm's srun has started, and otherwise 1.

    Raises:
        InvalidArgument: The launcher's environment variables are invalid.
    """
    return _launched(os.environ)[1]


def _launched(environment: Mapping[str, str]) -> tuple[int, int]:
    for rank_name, ranks_name in _LAUNCHERS:
        own, count = environment.get(rank_name, ""), environment.get(ranks_name, "")
        if not count and (not own or rank_name.startswith("SLURM")):
            continue
        if not (own.isdecimal() and count.isdecimal() and int(own) < int(count)):
            raise InvalidArgument(
                f"{rank_name}={own!r} and {ranks_name}={count!r} in the environment",
                "expected a rank from 0, and a greater number of ranks",
            )
        return int(own), int(count)
    return 0, 1

"""Checks the options of a `DistributedOptimizer` whose optimizer runs on the workers (`worker_update.py`)."""

from __future__ import annotations

from typing import Any

import torch

from paramserver.errors import InvalidArgument
from paramserver.model.spec import GRADIENT_CODEC_NAMES, NonFinite
from paramserver.numerics.types import GradientCodec
from paramserver.worker.adapters.pytorch.common.process_group import is_distributed
from paramserver.worker.adapters.pytorch.embedding.modules import tables_in
from paramserver.worker.adapters.pytorch.optimizer.options import Options


def unsupported(what: str, reason: str, hint: str) -> InvalidArgument:
    return InvalidArgument(f"{what} is not supported with an optimizer that runs on the workers ({reason})", hint)


def check_options(source: Any, options: Options, reason: str) -> None:
    servers = "use an optimizer that the servers run, or paramserver.torch.DiLoCo"
    if options.process_group is not None or is_distributed(source):
        raise unsupported("DDP, FSDP2 or a process group", reason, f"make each process a rank, or {servers}")
    codec = options.model.get("codec")
    if options.asynchronous or options.elastic or options.rank == "any":
        raise unsupported("asynchronous training" if options.asynchronous else "elastic training", reason, servers)
    if isinstance(source, torch.nn.Module | list) and (tables := tables_in(source)):
        hint = "use torch.nn.Embedding, or an optimizer that the servers run"
        raise unsupported(f"the embedding table {next(iter(tables))!r}", reason, hint)
    if isinstance(GRADIENT_CODEC_NAMES.get(codec, codec), GradientCodec):  # type: ignore[arg-type]
        raise unsupported(f"codec={codec!r}", reason, "use 'bf16' or 'fp16'")
    for option in ("clip_norm", "reject_norm"):
        if options.model.get(option) is not None:
            raise unsupported(option, reason, ".grad holds the mean after backward(), so clip or check it there")
    if "weights_codec" in options.model:
        raise unsupported("weights_codec", reason, "remove it; a step downloads the mean gradient, in log_codec")


def policy_of(options: Options) -> NonFinite:
    given = options.model.get("non_finite") or NonFinite.REJECT
    if (policy := NonFinite.__members__.get(str(given).upper(), given)) not in tuple(NonFinite):
        raise InvalidArgument(f"non_finite: expected REJECT, SKIP or ALLOW, received {given!r}")
    return NonFinite(policy)

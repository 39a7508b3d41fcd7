"""Reads the weights of an export or of a model's checkpoint, for inference without servers."""

from __future__ import annotations

import contextlib
import os
from dataclasses import replace
from pathlib import Path

from paramserver.errors import InvalidArgument
from paramserver.model.layout import Layout
from paramserver.model.spec import NonFinite
from paramserver.wire.records import Record
from paramserver.worker.checkpoint import files
from paramserver.worker.checkpoint.contents import weights_of
from paramserver.worker.checkpoint.safetensors_format import PARSE_ERRORS, parse_header
from paramserver.worker.publish.contents import NamedTensors, packed
from paramserver.worker.publish.export import load_weights
from paramserver.worker.publish.weights import Weights


def read_saved(path: str) -> tuple[Weights, tuple[Record, ...]]:
    """Return the weights, and the ranks' records if it is a checkpoint. Raises InvalidArgument or CheckpointError."""
    found = Path(os.path.expanduser(path))
    if not _is_checkpoint(found):
        return load_weights(found), ()
    saved = files.read(files.check_path(found, reading=True))
    if saved.spec.tables:
        raise InvalidArgument(f"{path!r} is a checkpoint with embedding tables", "use `paramserver model export`")
    in_memory = replace(saved, weights=saved.weights[0 : Layout(saved.spec).elements])
    made = packed(weights_of(in_memory), None, NonFinite.ALLOW)
    weights = Weights(NamedTensors(made.raw), saved.step, 1, made.named.hex())
    weights._card = saved.spec.card
    return weights, saved.records


def _is_checkpoint(path: Path) -> bool:
    if path.suffix.lower() != files.SAFETENSORS:
        return path.suffix.lower() == files.NPZ
    # `load_weights` reports a file that cannot be read.
    with contextlib.suppress(OSError, *PARSE_ERRORS), path.open("rb") as file:
        header = parse_header(lambda offset, count: os.pread(file.fileno(), count, offset), path.stat().st_size)
        return files.TEXT in header.metadata
    return False

"""Writes and reads export files. `compression.py` defines their contents."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

import numpy as np

from paramserver.common.atomic_files import replacing
from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.worker.checkpoint.files import NPZ, SAFETENSORS, check_path
from paramserver.worker.publish.checkpoints import TORCH, reading
from paramserver.worker.publish.compression import KEY, Compression, TensorReport, compress, decompress
from paramserver.worker.publish.contents import NamedTensors
from paramserver.worker.publish.runs.storage import UNSUPPORTED
from paramserver.worker.publish.weights import Weights


def check_target(path: str | os.PathLike[str]) -> Path:
    """Check the output path before an export starts. Raises InvalidArgument."""
    if Path(path).suffix.lower() != SAFETENSORS and not Path(path).is_dir():
        raise InvalidArgument(f"{str(path)!r} does not end in {SAFETENSORS}", "exports are safetensors files")
    return check_path(path, reading=False, library=False)


def write_file(path: Path, write: Callable[[BinaryIO], object]) -> None:
    """Write a file atomically. A mounted bucket cannot rename, but shows a new file only once it is closed."""
    try:
        with replacing(path) as temporary, temporary.open("wb") as file:
            write(file)
    except OSError as error:
        if error.errno not in UNSUPPORTED or path.exists():
            raise
        try:
            with path.open("wb") as file:
                write(file)
        except BaseException:
            path.unlink(missing_ok=True)
            raise


def export(weights: Weights, path: Path, how: Compression) -> list[TensorReport]:
    """Write the file atomically. Raises InvalidArgument, NonFinite, CheckpointError."""
    data, reports = compress(weights, how)
    try:
        write_file(path, lambda file: file.write(data))
    except OSError as error:
        cause = f"{str(path)!r} could not be written: {error.strerror or error}"
        raise CheckpointError(cause, "nothing was changed") from None
    return reports


def load_weights(path: str | os.PathLike[str]) -> Weights:
    """Read and verify a file that `paramserver model export` wrote. No servers are needed.

    Args:
        path: The export file.

    Returns:
        The tensors under their original names and shapes. Quantized tensors are float32, and pruned elements are zero.
        `version` is the exported step or version, and `torch()` returns a state dict. `tables` has the embedding
        tables, in which a key without a row gets the same initial value as on the servers.

    Raises:
        InvalidArgument: The file does not exist.
        CheckpointError: The file is corrupted, unreadable, or not an export.
    """
    found = Path(os.path.expanduser(path))
    if found.suffix.lower() == NPZ:
        raise CheckpointError(f"{str(found)!r} is not an export", "read an .npz file with numpy.load")
    if found.suffix.lower() in TORCH:
        raise CheckpointError(f"{str(found)!r} is not an export", "read a PyTorch file with torch.load")
    with reading(found):
        file = NamedTensors(np.fromfile(found, np.uint8))
        if KEY not in file.metadata:
            raise CheckpointError(
                f"{str(found)!r} is not an export, or its header is corrupted",
                "write it with `paramserver model export`; read other files with the safetensors package",
            )
        return decompress(file)

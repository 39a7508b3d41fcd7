"""Saving under the longest valid file names, although temporary files and lock files add a suffix."""

import os
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.common.file_names import sibling
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.worker.checkpoint import files
from paramserver.worker.checkpoint.contents import Checkpoint
from paramserver.worker.cluster.session import SessionFile


def test_a_short_name_is_kept(tmp_path: Path) -> None:
    assert sibling(tmp_path / "run.json", prefix=".", suffix=".lock") == tmp_path / ".run.json.lock"


def test_shortened_sibling_names_stay_distinct_and_valid(tmp_path: Path) -> None:
    """Two long UTF-8 names differ only in their last character. Their lock files have distinct names and can be
    created.
    """
    paths = {sibling(tmp_path / ("训" * 84 + end), suffix=".lock") for end in ("a", "b")}
    assert len(paths) == 2
    for path in paths:
        path.touch()
        assert os.fsencode(path.name).decode().endswith(".lock")


@pytest.mark.parametrize("name", ["训" * 83 + "ab.npz", "a" * 243 + ".safetensors"], ids=["npz", "safetensors"])
def test_checkpoint_can_have_a_255_byte_name(tmp_path: Path, name: str) -> None:
    """The checkpoint is written and read back, and no temporary file remains."""
    if name.endswith(".safetensors"):
        pytest.importorskip("safetensors")
    spec = ModelSpec(name="m", tensors=(TensorSpec("w", (3,)),), optimizer=paramserver.sgd(0.1), ranks=1)
    checkpoint = Checkpoint(spec=spec, step=4, weights=np.ones(3, np.float32), scalars=np.zeros((1, 0)))
    files.write(tmp_path / name, checkpoint)
    assert os.listdir(tmp_path) == [name]
    assert files.read(tmp_path / name).step == 4


def test_session_file_can_have_a_255_byte_name(tmp_path: Path) -> None:
    for starts in (1, 2):
        file = SessionFile.open(tmp_path / ("s" * 255), "ab" * 16)
        file.close()
        assert file.session.starts == starts

"""A checkpoint on disk is read completely or rejected. PyTorch files are tested in tests/adapters/torch."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.worker.publish.checkpoints import default_name, read

SHARDS = {"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}


def sharded(directory: Path, shards: dict[str, str] = SHARDS) -> Path:
    for tensor, file in shards.items():
        save_file({tensor: np.ones(4, np.float16)}, directory / file)
    index = directory / "model.safetensors.index.json"
    index.write_text(json.dumps({"weight_map": shards}))
    return index


def test_a_directory_and_its_index_give_all_shards(tmp_path: Path) -> None:
    for path in (sharded(tmp_path), tmp_path):
        assert {name: tensor.dtype for name, tensor in read(path).items()} == {"a": np.float16, "b": np.float16}
        assert default_name(path) == tmp_path.name


@pytest.mark.parametrize("shards", [SHARDS, {"a": "first.safetensors", "b": "second.safetensors"}])
def test_single_shard_of_a_sharded_checkpoint_is_rejected(tmp_path: Path, shards: dict[str, str]) -> None:
    sharded(tmp_path, shards)
    with pytest.raises(InvalidArgument, match=r"only one of 2 shards; publish .*index\.json"):
        read(tmp_path / shards["a"])


def test_shards_without_an_index_are_rejected(tmp_path: Path) -> None:
    sharded(tmp_path).unlink()
    for path in (tmp_path / SHARDS["a"], tmp_path):
        with pytest.raises(InvalidArgument, match="its index is missing"):
            read(path)
    assert list(read((tmp_path / SHARDS["a"]).rename(tmp_path / "model-00001-of-00001.safetensors"))) == ["a"]


@pytest.mark.parametrize(
    ("second", "cause"),
    [(None, "lists shards that do not exist"), (["c"], "lists tensor 'b' in"), (["a", "b"], "'a' is in both")],
)
def test_shards_must_match_their_index(tmp_path: Path, second: list[str] | None, cause: str) -> None:
    """A missing shard, a missing tensor or a tensor in two shards raises CheckpointError."""
    sharded(tmp_path)
    (tmp_path / SHARDS["b"]).unlink()
    if second is not None:
        save_file({name: np.ones(1) for name in second}, tmp_path / SHARDS["b"])
    with pytest.raises(CheckpointError, match=cause):
        read(tmp_path)


def test_directory_needs_an_unambiguous_weights_file(tmp_path: Path) -> None:
    """A single weights file is used, and model.safetensors wins among several. Any other directory is rejected."""
    (tmp_path / "training_args.bin").touch()
    with pytest.raises(InvalidArgument, match="is a directory without weights"):
        read(tmp_path)
    save_file({"a": np.ones(1)}, tmp_path / "one.safetensors")
    assert list(read(tmp_path)) == ["a"]
    save_file({"b": np.ones(1)}, tmp_path / "two.safetensors")
    with pytest.raises(InvalidArgument, match=r"several weights files: one\.safetensors, two\.safetensors"):
        read(tmp_path)
    save_file({"c": np.ones(1)}, tmp_path / "model.safetensors")
    assert list(read(tmp_path)) == ["c"]


def test_a_git_lfs_pointer_is_recognized(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_text("version https://git-lfs.github.com/spec/v1\nsize 5\n")
    with pytest.raises(CheckpointError, match="git lfs pull"):
        read(tmp_path)


def test_a_pytorch_file_needs_pytorch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    (tmp_path / "model.pt").touch()
    with pytest.raises(InvalidArgument, match="needs PyTorch"):
        read(tmp_path / "model.pt")


def test_unsupported_dtype_is_named_and_not_reported_as_corruption(tmp_path: Path) -> None:
    text = json.dumps({"scale": {"dtype": "F8_E8M0", "shape": [4], "data_offsets": [0, 4]}}).encode()
    (tmp_path / "w.safetensors").write_bytes(len(text).to_bytes(8, "little") + text + bytes(4))
    with pytest.raises(CheckpointError, match="tensor 'scale' is of type 'F8_E8M0'; expected one of F64, ") as caught:
        read(tmp_path / "w.safetensors")
    assert "corrupted" not in str(caught.value)


@pytest.mark.parametrize(
    ("array", "cause"),
    [
        (np.array([{"a": 1}], object), "tensor 'odd' holds Python objects; expected numbers"),
        (np.zeros(3, "V2"), "tensor 'odd' has a type that .npz files cannot describe, such as bfloat16; save it as"),
    ],
)
def test_non_numeric_npz_array_is_named_and_not_reported_as_corruption(
    tmp_path: Path, array: np.ndarray, cause: str
) -> None:
    """Object arrays and opaque two-byte values get specific errors. NumPy stores ml_dtypes' bfloat16 as such opaque
    values.
    """
    np.savez(tmp_path / "w.npz", w=np.zeros(3), odd=array)
    with pytest.raises(CheckpointError, match=cause) as caught:
        read(tmp_path / "w.npz")
    assert "corrupted" not in str(caught.value)

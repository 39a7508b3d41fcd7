"""Tests mirror directories, whose `latest` link always points to a complete version (P1 whole-versions)."""

from __future__ import annotations

import json
import os
from pathlib import Path

import numpy as np
import pytest
from safetensors import safe_open

from paramserver.errors import InvalidArgument
from paramserver.model.spec import NonFinite
from paramserver.worker.publish import files
from paramserver.worker.publish.checkpoints import read
from paramserver.worker.publish.contents import NamedTensors, packed
from paramserver.worker.publish.files import ExportDirectory
from paramserver.worker.publish.names import unwrapped
from paramserver.worker.publish.subscriber import Weights


def weights(version: int, value: float) -> Weights:
    contents = packed({"w": np.full(3, value)}, None, NonFinite.REJECT)
    return Weights(NamedTensors(contents.raw), version, 1, contents.named.hex(), ())


def latest(directory: Path) -> float:
    return float(read(directory / "latest" / "model.safetensors")["w"][0])


def test_reused_version_number_keeps_latest_readable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Version 0 arrives again with new weights, as after recreating a cluster. Readers see the old weights
    throughout the write.
    """
    ExportDirectory(tmp_path).put(weights(0, 1))
    write, seen = files.write_atomically, []

    def writing(path: Path, *pieces: bytes | memoryview) -> None:
        seen.append(latest(tmp_path))
        write(path, *pieces)

    monkeypatch.setattr(files, "write_atomically", writing)
    for value in (2, 3):
        ExportDirectory(tmp_path).put(weights(0, value))
        assert latest(tmp_path) == value
    assert seen == [1, 1, 2, 2]


def test_cleanup_keeps_recent_versions_and_removes_unfinished_ones(tmp_path: Path) -> None:
    """The two most recently written versions remain although their numbers are lower. An unrelated directory also
    remains.
    """
    (tmp_path / "mine").mkdir()
    for second, version in enumerate((120, 121, 0, 1)):
        (tmp_path / ".unfinished.1-7").mkdir(exist_ok=True)
        path = ExportDirectory(tmp_path).put(weights(version, version))
        os.utime(path / "version.json", (second, second))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["1-0", "1-1", "latest", "mine"]


@pytest.mark.parametrize("about", [None, "", "[]", '{"epoch": 1, "version": 2, "digest": "a"}'])
def test_cleanup_keeps_user_directories_named_like_versions(tmp_path: Path, about: str | None) -> None:
    """Directories such as `2024-11` have no matching version.json, so the mirror leaves them and their files alone."""
    theirs = [tmp_path / name for name in ("2024-01", "2024-11", "2024-12-20241224", "1-1")]
    for directory in theirs:
        directory.mkdir()
        (directory / "notes").write_text("mine")
        if about is not None:
            (directory / "version.json").write_text(about)
    for version in range(3):
        ExportDirectory(tmp_path, keep=1).put(weights(version, version))
    assert sorted(tmp_path.iterdir()) == sorted([*theirs, tmp_path / "1-2", tmp_path / "latest"])
    assert all((directory / "notes").read_text() == "mine" for directory in theirs)


def test_existing_latest_link_from_another_tool_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "2024-11").mkdir()
    (tmp_path / "latest").symlink_to("2024-11")
    with pytest.raises(InvalidArgument, match="exists and is not from a mirror"):
        ExportDirectory(tmp_path)


def mirrored(directory: Path, tensors: dict[str, np.ndarray], config: object, dtype: str | None = None) -> Path:
    contents = packed(tensors, dtype, NonFinite.REJECT)
    (directory / "files").mkdir(exist_ok=True)
    if config is not None:
        (directory / "files/config.json").write_text(json.dumps(config))
    return ExportDirectory(directory / "mirror", beside=directory / "files").put(
        Weights(NamedTensors(contents.raw), 1, 1, contents.named.hex())
    )


def test_the_mirror_has_the_format_and_the_type_that_transformers_needs(tmp_path: Path) -> None:
    """An fp16 mirror has the `pt` format marker, and all dtype fields in its config.json are float16."""
    tensors = {"w": np.ones(9), "ids": np.arange(99), "none": np.ones((0, 2))}
    path = mirrored(tmp_path, tensors, {"model_type": "m", "text_config": {"dtype": "float32"}}, "fp16")
    with safe_open(path / "model.safetensors", "numpy") as file:
        assert file.metadata() == {"format": "pt"}
        for name, values in tensors.items():
            np.testing.assert_array_equal(file.get_tensor(name), values)
    config = json.loads((path / "config.json").read_text())
    assert config["dtype"] == config["torch_dtype"] == config["text_config"]["dtype"] == "float16"


@pytest.mark.parametrize("config", [{"mine": 1}, [], {"dtype": "bfloat16", "quantization_config": {"bits": 4}}])
def test_other_configurations_are_copied_unchanged(tmp_path: Path, config: object) -> None:
    assert (mirrored(tmp_path, {"w": np.ones(9)}, config) / "config.json").read_text() == json.dumps(config)


def test_wrapper_prefixes_are_removed_only_for_transformers(tmp_path: Path) -> None:
    tensors = {"module._orig_mod.a.w": np.ones(3), "module.b._orig_mod.w": np.ones(3)}
    assert set(read(mirrored(tmp_path, tensors, None))) == set(tensors)
    assert set(read(mirrored(tmp_path, tensors, {"model_type": "m"}))) == {"a.w", "b.w"}


@pytest.mark.parametrize("names", [["module.w", "count"], ["_orig_mod.w", "w"]])
def test_prefixes_are_kept_if_partial_or_names_would_collide(names: list[str]) -> None:
    assert list(unwrapped(names).values()) == names

"""A mirrored folder always names a whole version (P1 whole-versions)."""

from __future__ import annotations

import json
import os
from pathlib import Path

import numpy as np
import pytest

from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.wire.spec import NonFinite
from paramserver.worker.publish import files
from paramserver.worker.publish.contents import Contents, packed
from paramserver.worker.publish.files import Mirror, read
from paramserver.worker.publish.subscriber import Weights


def weights(version: int, value: float) -> Weights:
    made = packed({"w": np.full(3, value)}, None, NonFinite.REJECT)
    return Weights(Contents(made.raw), version, 1, made.named.hex(), ())


def latest(folder: Path) -> float:
    return float(read(folder / "latest" / "model.safetensors")["w"][0])


def test_other_weights_under_the_same_number_never_take_a_folder_from_its_readers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a cluster was made anew."""
    Mirror(tmp_path).put(weights(0, 1))
    write, seen = files._write_durably, []

    def writing(path: Path, contents: bytes | memoryview) -> None:
        seen.append(latest(tmp_path))
        write(path, contents)

    monkeypatch.setattr(files, "_write_durably", writing)
    for value in (2, 3):
        Mirror(tmp_path).put(weights(0, value))
        assert latest(tmp_path) == value
    assert seen == [1, 1, 2, 2]


def test_the_last_versions_are_kept_and_nothing_that_was_left_unfinished(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    for second, version in enumerate((120, 121, 0, 1)):
        (tmp_path / ".unfinished.1-7").mkdir(exist_ok=True)
        place = Mirror(tmp_path).put(weights(version, version))
        os.utime(place / "version.json", (second, second))
    assert sorted(one.name for one in tmp_path.iterdir()) == ["1-0", "1-1", "latest", "mine"]


@pytest.mark.parametrize("about", [None, "", "[]", '{"epoch": 1, "version": 2, "digest": "a"}'])
def test_folders_of_others_stay_although_they_are_named_like_versions(tmp_path: Path, about: str | None) -> None:
    theirs = [tmp_path / name for name in ("2024-01", "2024-11", "2024-12-20241224", "1-1")]
    for folder in theirs:
        folder.mkdir()
        (folder / "notes").write_text("mine")
        if about is not None:
            (folder / "version.json").write_text(about)
    for version in range(3):
        Mirror(tmp_path, keep=1).put(weights(version, version))
    assert sorted(tmp_path.iterdir()) == sorted([*theirs, tmp_path / "1-2", tmp_path / "latest"])
    assert all((folder / "notes").read_text() == "mine" for folder in theirs)


def test_a_type_that_is_not_published_is_named_and_no_damage(tmp_path: Path) -> None:
    text = json.dumps({"scale": {"dtype": "F8_E8M0", "shape": [4], "data_offsets": [0, 4]}}).encode()
    (tmp_path / "w.safetensors").write_bytes(len(text).to_bytes(8, "little") + text + bytes(4))
    with pytest.raises(CheckpointError, match="tensor 'scale' is of type 'F8_E8M0'; expected one of F64, ") as caught:
        read(tmp_path / "w.safetensors")
    assert "damaged" not in str(caught.value)


@pytest.mark.parametrize(
    ("array", "cause"),
    [
        (np.array([{"a": 1}], object), "tensor 'odd' holds Python objects; expected numbers"),
        (np.zeros(3, "V2"), "tensor 'odd' is of a type that .npz files cannot name, such as bfloat16; save it as"),
    ],
)
def test_what_an_npz_file_holds_beside_numbers_is_named_and_no_damage(
    tmp_path: Path, array: np.ndarray, cause: str
) -> None:
    """ml_dtypes' bfloat16 is two bytes without a name there."""
    np.savez(tmp_path / "w.npz", w=np.zeros(3), odd=array)
    with pytest.raises(CheckpointError, match=cause) as caught:
        read(tmp_path / "w.npz")
    assert "damaged" not in str(caught.value)


@pytest.mark.parametrize("name", ["model", "model.safetensors"])
def test_a_folder_is_called_one(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    with pytest.raises(InvalidArgument, match="is a folder; name a"):
        read(tmp_path / name)


def test_a_link_called_latest_that_no_mirror_made_stays(tmp_path: Path) -> None:
    (tmp_path / "2024-11").mkdir()
    (tmp_path / "latest").symlink_to("2024-11")
    with pytest.raises(InvalidArgument, match="is there, and no mirror made it"):
        Mirror(tmp_path)

"""`weights publish` reads what `torch.save` writes, and executes no code from it."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

import pytest
import torch

from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.model.spec import NonFinite
from paramserver.worker.publish.checkpoints import read
from paramserver.worker.publish.contents import NamedTensors, packed

NET = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 3)).bfloat16()
NET[2].weight = NET[0].weight
STATE = NET.state_dict()
ADAM = {"state": {0: {"exp_avg": torch.ones(3)}}, "param_groups": [{"lr": 0.1}]}


def assert_is_the_model(path: Path, key: str | None = None) -> None:
    loaded = NamedTensors(packed(read(path, key), None, NonFinite.REJECT).raw).torch()
    torch.testing.assert_close(loaded, dict(STATE), rtol=0, atol=0)


@pytest.mark.parametrize(
    "saved",
    [
        STATE,
        NET.state_dict(keep_vars=True),
        NET.state_dict(prefix="module._orig_mod."),
        {**STATE, "epoch": 3, "optimizer": ADAM},
        {"state_dict": STATE, "callbacks": {"best": {"score": torch.tensor(1.0)}}, "optimizer_states": [ADAM]},
        {"model_state_dict": STATE, "optimizer_state_dict": ADAM, "loss": torch.tensor(0.5)},
        {"net": STATE, "optimizer": ADAM, "loss": torch.tensor(0.5), "rng": torch.get_rng_state()},
        {"model": {"state_dict": STATE}, "ema": {"w": torch.ones(1)}},
    ],
)
@pytest.mark.parametrize("zipped", [True, False])
def test_state_dict_is_found_in_common_checkpoint_layouts(tmp_path: Path, saved: Any, zipped: bool) -> None:
    torch.save(saved, tmp_path / "saved.pt", _use_new_zipfile_serialization=zipped)
    assert_is_the_model(tmp_path / "saved.pt")


def test_several_state_dicts_need_a_key(tmp_path: Path) -> None:
    torch.save({"generator": STATE, "critic": {"w": torch.ones(1)}}, tmp_path / "gan.pth")
    for key in (None, "actor"):
        with pytest.raises(InvalidArgument, match="choose one with --key: generator, critic"):
            read(tmp_path / "gan.pth", key)
    assert_is_the_model(tmp_path / "gan.pth", "generator")


def test_sharded_bin_files_keep_their_types(tmp_path: Path) -> None:
    places = {name: f"pytorch_model-0000{1 + at % 2}-of-00002.bin" for at, name in enumerate(STATE)}
    for file in set(places.values()):
        torch.save({name: STATE[name] for name in STATE if places[name] == file}, tmp_path / file)
    (tmp_path / "pytorch_model.bin.index.json").write_text(json.dumps({"weight_map": places}))
    assert_is_the_model(tmp_path)


@pytest.mark.parametrize(
    ("saved", "cause"),
    [
        (NET, r"Python objects \(torch\.nn.*Sequential\)"),
        ({"model": STATE, "args": argparse.Namespace()}, r"Python objects \(argparse\.Namespace\)"),
        (torch.ones(3), "contains no state dict"),
        (ADAM, "contains no state dict"),
    ],
)
def test_files_with_python_objects_or_no_state_dict_are_rejected(tmp_path: Path, saved: Any, cause: str) -> None:
    torch.save(saved, tmp_path / "saved.pt")
    with pytest.raises(CheckpointError, match=cause):
        read(tmp_path / "saved.pt")

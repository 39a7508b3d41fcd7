"""The safetensors header that checkpoints, published versions and exports share."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.errors import CheckpointError, ProtocolError
from paramserver.worker.checkpoint.file_arrays import open_safetensors
from paramserver.worker.checkpoint.safetensors_format import build_header
from paramserver.worker.publish.contents import NamedTensors


def test_the_header_bytes_never_change() -> None:
    """Published versions are identified by a digest that covers these bytes."""
    assert build_header([("é", "F32", ()), ("b", "BF16", (2, 0))], {"k": "v"}) == (
        b'\x90\0\0\0\0\0\0\0{"__metadata__":{"k":"v"},"\\u00e9":{"dtype":"F32","shape":[],"data_offsets":[0,4]},'
        b'"b":{"dtype":"BF16","shape":[2,0],"data_offsets":[4,4]}}     '
    )
    assert build_header([], None) == b"\x08\0\0\0\0\0\0\0{}      "
    assert build_header([], {}) == b'\x18\0\0\0\0\0\0\0{"__metadata__":{}}     '


@pytest.mark.parametrize(
    "change",
    [{"shape": [-1, -2]}, {"shape": [2.5]}, {"shape": ["2"]}, {"shape": [3]}, {"dtype": "BF16"}, {"dtype": 7}],
    ids=str,
)
def test_both_readers_reject_an_invalid_entry(tmp_path: Path, change: dict[str, Any]) -> None:
    """A tensor's header entry is invalid. The in-memory reader and the file reader both raise and name the tensor."""
    text = json.dumps({"w": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]} | change}).encode()
    path = tmp_path / "w.safetensors"
    path.write_bytes(len(text).to_bytes(8, "little") + text + bytes(8))
    with pytest.raises(ProtocolError, match=r"invalid safetensors data.*tensor 'w'"):
        NamedTensors(np.fromfile(path, np.uint8))
    with pytest.raises(CheckpointError, match=r"invalid safetensors file.*tensor 'w'"):
        open_safetensors(path)
